#!/bin/bash
# node.sh NAME: boots a node of lab.sh in new namespaces, and returns when it is off.
# So that kubelet and systemd leave this machine alone, /proc/sys (but for net) and /sys are read-only, and /dev and the control
# groups are the node's own. That is no sandbox: a privileged pod is root here.
set -eu; name=$1; root=$STATE/$name.root

if [ $$ != 1 ]; then
  while read -r group; do
    mkdir -p "$group"
    # Version 1 starts these empty, and takes no process then.
    case $group in */cpuset/*) for file in cpuset.cpus cpuset.mems; do cat "$group/../$file" >"$group/$file"; done ;; esac
    echo $$ >"$group/cgroup.procs"
  done <"$STATE/$name.groups"
  exec unshare --mount --pid --fork --uts --ipc --cgroup --propagation private "$0" "$name"
fi

mount -o loop,noinit_itable "$STATE/$name.disk" "$root"; cd "$root"
mkdir -p "$SERVERS/usr"
mount -t overlay -o "lowerdir=/usr:$SERVERS/usr,upperdir=$root/.usr/upper,workdir=$root/.usr/scratch" usr usr
mount --bind usr.local usr/local
mount -t tmpfs -o mode=755 run run; mount -t tmpfs -o mode=1777 tmp tmp
# Under the same path, where runc looks for its libraries.
mkdir -p ".$KUBE"; mount --bind "$KUBE" ".$KUBE"; mount -o remount,bind,ro ".$KUBE"

mount -t tmpfs -o mode=755 dev dev; cp -a /dev/{null,zero,full,random,urandom,tty,fuse} dev/; ln -s null dev/kmsg; mkdir dev/{pts,shm}
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts; ln -s pts/ptmx dev/ptmx; mount -t tmpfs shm dev/shm

mount -t proc proc proc; mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys; mount -o remount,bind,ro proc/sys
# A pod with a user namespace may mount proc only while an uncovered one exists.
mkdir -p run/.whole/proc; chmod 700 run/.whole; mount -t proc proc run/.whole/proc
# What kubelet would set, and a boot ID that changes.
mkdir run/sysctl
for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 kernel/keys/root_maxkeys=1000000 \
  kernel/keys/root_maxbytes=25000000 "kernel/random/boot_id=$(cat /proc/sys/kernel/random/uuid)"; do
  file=${pair%=*}; echo "${pair#*=}" >"run/sysctl/${file##*/}"; mount --bind "run/sysctl/${file##*/}" "proc/sys/$file"
done

mount -t sysfs -o ro sysfs sys
if [ "$(stat -fc %T /sys/fs/cgroup)" = cgroup2fs ]; then mount -t cgroup2 cgroup2 sys/fs/cgroup; else
  mount -t tmpfs -o mode=755 cgroup sys/fs/cgroup
  while IFS=: read -r _ controller _; do
    dir=sys/fs/cgroup/${controller#name=}
    if [ -z "$controller" ]; then mkdir "${dir}unified"; mount -t cgroup2 cgroup2 "${dir}unified"
    else mkdir "$dir"; mount -t cgroup -o "${controller/name=/none,name=}" cgroup "$dir"; fi
  done </proc/self/cgroup
fi

hostname "$name"; mkdir -p .before; pivot_root . .before; cd /; hash -r; umount -l /.before; mount --make-rshared /
exec env -i container=other /lib/systemd/systemd --unit=lab.target --show-status=no
