# Adds a user with subordinate IDs and a running systemd, and gives it the devices that a distribution opens to all.
echo user:x:2000:2000::/home/user:/bin/bash >>/etc/passwd
echo user:x:2000: >>/etc/group
echo user:200000:65536 | tee -a /etc/subuid >>/etc/subgid
mkdir -p /home/user /run/user/2000
mount -t tmpfs -o uid=2000,gid=2000,mode=700 home /home/user
chown 2000:2000 /run/user/2000
# /dev is the host's, so the devices are covered and not changed.
mkdir /srv/devices
mount -t tmpfs devices /srv/devices
for device in fuse net/tun; do
  cp -a /dev/$device /srv/devices/
  chmod 666 /srv/devices/${device#*/}
  mount --bind /srv/devices/${device#*/} /dev/$device
done
systemd-run --unit user-systemd --uid 2000 -p Type=notify -p Delegate=yes -E XDG_RUNTIME_DIR=/run/user/2000 /lib/systemd/systemd --user
