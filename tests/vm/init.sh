#!/bin/busybox sh
# Process 1 of the initrd. It loads only what the disks need, so that FUSE, overlayfs and EROFS come as late as on a real node.
set -e
/bin/busybox mount -t proc proc /proc
/bin/busybox --install /bin
mount -t devtmpfs devtmpfs /dev
# Not every processor suits every module of checksums.
for module in /modules/*; do insmod "$module" || true; done
mount -t ext4 /dev/vda /root
mount -t ext4 -r /dev/vdb /root/usr/lib/modules
mount -t ext4 -r /dev/vdc /root/lab
mount --move /dev /root/dev
exec switch_root /root /sbin/init
