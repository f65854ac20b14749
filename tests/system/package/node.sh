# Turns a freshly booted machine into a node with Debian's containerd and without Shoal.
rm -rf /usr/sbin/policy-rc.d /etc/dpkg/dpkg.cfg.d/* /var/lib/apt/lists/* /root/.docker
# The root is a copy of the host, which must not have Shoal installed.
test ! -e /etc/nydus
# systemd does this at boot, except in a container.
mount --make-rshared /
printf '127.0.0.1 localhost\n10.0.0.1 registry.example.com\n' >/etc/hosts
cat /etc/registry/ca.pem >>/etc/ssl/certs/ca-certificates.crt
# A nested container cannot load AppArmor profiles or lower its OOM score.
sed -i '/\[plugins."io.containerd.grpc.v1.cri"\]/a\
    sandbox_image = "registry.example.com/pause:1"\
    disable_apparmor = true\
    restrict_oom_score_adj = true' /etc/containerd/config.toml
systemctl start containerd
