# What the settings of the table refer to.
mkdir -p verifiers /etc/cni/net.d hosts.d/site.example empty.d
echo '[host."http://127.0.0.1:5101"]' >hosts.d/site.example/hosts.toml
printf '#!/bin/sh\ncase "$*" in *app:4*) echo against the policy; exit 1; esac\n' >verifiers/policy
chmod +x verifiers/policy
mkdir -p /opt/cni
ln -sfn /usr/lib/cni /opt/cni/bin
echo '{"cniVersion": "0.4.0", "name": "pods", "type": "ptp", "ipam": {"type": "host-local", "subnet": "10.9.0.0/24"}}' >/etc/cni/net.d/1.conf
mkdir other-disk
mount -t tmpfs other other-disk
systemd-run --unit front python3 /srv/front.py
tar -xzf shoal-*.tar.gz
