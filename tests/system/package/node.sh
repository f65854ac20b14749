# Turns a freshly booted machine into a node with containerd as Debian configures it, and without Shoal.
rm -rf /usr/sbin/policy-rc.d /etc/dpkg/dpkg.cfg.d/* /var/lib/apt/lists/* /root/.docker
# The root is a copy of the host, which must not have Shoal installed.
test ! -e /etc/nydus
# systemd does this at boot, except in a container.
mount --make-rshared /
printf '127.0.0.1 localhost\n10.0.0.1 registry.example.com\n' >/etc/hosts
cat /etc/registry/ca.pem >>/etc/ssl/certs/ca-certificates.crt
# The host's own file may turn CRI off, as Docker's does. A nested container cannot load AppArmor profiles or lower its OOM score.
rm -rf /etc/containerd
mkdir /etc/containerd
cat >/etc/containerd/config.toml <<TOML
version = 2

[plugins]
  [plugins."io.containerd.grpc.v1.cri"]
    sandbox_image = "registry.example.com/pause:1"
    disable_apparmor = true
    restrict_oom_score_adj = true
    [plugins."io.containerd.grpc.v1.cri".cni]
      bin_dir = "/usr/lib/cni"
      conf_dir = "/etc/cni/net.d"
  [plugins."io.containerd.internal.v1.opt"]
    path = "/var/lib/containerd/opt"
TOML
# A containerd that did not come in a package may have no unit here.
systemctl cat containerd >/dev/null 2>&1 ||
  printf '%s\n' [Service] Type=notify ExecStart=containerd Delegate=yes KillMode=process Restart=always >/lib/systemd/system/containerd.service
systemctl daemon-reload
systemctl start containerd
