#!/bin/busybox sh
# Process 1 of the arm64 machine, whose root is Shoal's container image with busybox and a registry.
set -e -o pipefail
export PATH=/opt/shoal/bin:/usr/bin:/bin HOME=/root
busybox mount -t proc proc /proc
busybox --install -s /bin
mount -t sysfs sysfs /sys
. /lab/guest.sh
note "Linux $(uname -rm), $(grep -m1 KernelPageSize /proc/self/smaps | xargs)"
ip link set lo up
ln -s /usr/lib/modules /lib/modules
grep -qw fuse /proc/filesystems || modprobe fuse

cd /tmp
trap 'tail -n 30 /var/lib/nydusctl/*/nydusd.log; stty sane; poweroff -f' EXIT
cp -r /lab/registry storage
REGISTRY_STORAGE_FILESYSTEM_ROOTDIRECTORY=/tmp/storage docker-registry serve /lab/registry.yml 2>registry.log &
await wget -O- http://$registry/v2/
nydusify convert --platform linux/amd64 --source $registry/small:1 --target $registry/small:1-nydus 2>&1 | cat

mkdir -p /etc/nydus /mnt
printf '[[registry]]\nname = "%s"\nurl = "http://%s"\n' $registry $registry >/etc/nydus/nydus-p2p.toml
sed 's/"https"/"http"/' /opt/shoal/etc/config.json >config.json
nydus-p2p &
await wget -O- http://127.0.0.1:4003/healthy
nydusctl mount --config config.json $registry/small:1-nydus /mnt
for pass in cold cached; do
  (cd /mnt; md5sum -c a.sum; md5sum -c busybox.sum)
  sync; echo 3 >/proc/sys/vm/drop_caches
done
[ "$(wget -qO- http://127.0.0.1:4002/metrics | awk '$1 == "nydus_p2p_served_bytes_total" { print $2 }')" -ge "$(stat -c %s /mnt/a)" ]
nydusctl umount /mnt
for program in containerd-nydus-grpc nydus-image shoal-node; do $program --version; done

printf '\nstep %s is done\n' "$step"
stty sane
poweroff -f
