# Installs the engines of the directory /srv/engines, on a machine for which 10.0.0.1 is Docker Hub too.
tar -C engines -c --exclude=./var --exclude=./etc/init.d . | tar -C / -x --keep-directory-symlink --no-overwrite-dir
ldconfig
printf '10.0.0.1 registry-1.docker.io\n' >>/etc/hosts
# The root is an overlay, on which the engines cannot stack theirs.
for directory in /var/lib/{docker,containers}; do mkdir -p $directory; mount -t tmpfs engine $directory; done
# A nested machine has no bridge or firewall of its own, and cannot raise its limits.
echo 'DOCKER_OPTS="--iptables=false --ip6tables=false --bridge=none --exec-opt=native.cgroupdriver=cgroupfs"' >/etc/default/docker
printf '%s\n' '[containers]' 'netns = "host"' 'default_sysctls = []' \
  'default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]' '[engine]' 'cgroup_manager = "cgroupfs"' >/etc/containers/containers.conf
grep -q ^docker: /etc/group || echo docker:x:990: >>/etc/group
mkdir -p /etc/systemd/system/docker.service.d
printf '[Unit]\nStartLimitIntervalSec=0\n' >/etc/systemd/system/docker.service.d/restarts.conf
systemctl daemon-reload
systemctl restart containerd
