#!/usr/bin/env bash
# Boots systemd as PID 1 of a machine in namespaces, and returns when that machine powers off.
#
# boot.sh DIR [--net]: the root is the host's, read-only, overlaid with $SERVERS and DIR/files. The state of containerd and its snapshotter is
# in DIR/disk and survives a reboot. DIR is visible under the same path. The network is the host's, or with --net a new namespace.
set -euo pipefail
dir=$1

if [ "${2:-}" != inside ]; then
  # Private cgroups, because systemd takes over all that it can see.
  name=shoal-machine-$$
  if [ "$(stat -fc %T /sys/fs/cgroup)" = cgroup2fs ]; then groups=(/sys/fs/cgroup/); else groups=(/sys/fs/cgroup/*/); fi
  for group in "${groups[@]}"; do
    mkdir "$group$name"
    # In cgroup v1 these start empty, and the group then rejects processes.
    case $group in */cpuset/) for file in cpuset.cpus cpuset.mems; do cat "$group$file" >"$group$name/$file"; done ;; esac
    echo $$ >"$group$name/cgroup.procs"
  done
  printf '%s\n' "${groups[@]/%/$name}" >"$dir/groups"
  exec unshare "${@:2}" --mount --pid --fork --uts --ipc --cgroup --propagation private "$0" "$dir" inside
fi

root=$dir/root
mkdir -p "$dir"/{changes,root,disk/containerd}
mount -t tmpfs changes "$dir/changes"
mkdir "$dir"/changes/{upper,work}
mount -t overlay -o "lowerdir=/,upperdir=$dir/changes/upper,workdir=$dir/changes/work" machine "$root"
# Do not start the host's services.
rm -rf "$root/etc/systemd/system"
# What tests/setup/system.sh has only unpacked is installed here.
[ ! -d "$SERVERS/usr" ] || tar -C "$SERVERS" -c usr | tar -C "$root" -x --skip-old-files
cp -a "$dir/files/." "$root/"
mount -t proc proc "$root/proc"
mount -t sysfs sysfs "$root/sys"
if [ "$(stat -fc %T /sys/fs/cgroup)" = cgroup2fs ]; then
  mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
else
  mount -t tmpfs -o mode=755 cgroup "$root/sys/fs/cgroup"
  for group in /sys/fs/cgroup/*/; do
    group=$(basename "$group")
    mkdir "$root/sys/fs/cgroup/$group"
    case $group in
      unified) mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup/unified" ;;
      systemd) mount -t cgroup -o none,name=systemd systemd "$root/sys/fs/cgroup/systemd" ;;
      *) mount -t cgroup -o "$group" "$group" "$root/sys/fs/cgroup/$group" ;;
    esac
  done
fi
mount --bind /dev "$root/dev"
mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
mount -t tmpfs -o mode=755 run "$root/run"
mount -t tmpfs -o mode=1777 tmp "$root/tmp"
mkdir -p "$root/var/lib/containerd" "$root$dir"
mount --bind "$dir/disk/containerd" "$root/var/lib/containerd"
mount --bind "$dir" "$root$dir"
cd "$root"
mkdir -p before
pivot_root . before
cd /
umount -l /before
export container=other
exec /lib/systemd/systemd --unit=machine.target --show-status=no </dev/null
