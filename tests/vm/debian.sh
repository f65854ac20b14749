# Runs in Debian's machine, at each boot the step that the kernel's command line names.
exec >/dev/console 2>&1
source /lab/guest.sh
step=$(grep -oP 'step=\K\S+' /proc/cmdline)
image=$registry/app:1-nydus
root=/var/lib/containerd/io.containerd.snapshotter.v1.nydus

inside() { ctr tasks exec --exec-id "exec-$RANDOM" app /bin/sh -ec "$1" </dev/null; }
# intact NAME: reads a file of the image.
intact() { inside "md5sum -c /$1.sum"; }
create() {
  local confinement=()
  ! aa-enabled --quiet || confinement=(--apparmor-default-profile lab)
  ctr run --detach --null-io --snapshotter nydus "${confinement[@]}" "$image" "$1" /bin/sh -c 'trap exit TERM; sleep 1000000 & wait'
}
# ctr loads its profile when it creates a container, and not when it starts one again.
resume() { create "$step"; ctr tasks start --detach --null-io app; }
# lacks PATTERN CMD...: the command succeeds, and its output does not match.
lacks() { local found; found=$("${@:2}" | sed -nE "/$1/p"); same '' "$found"; }
forget() { sync; echo 3 >/proc/sys/vm/drop_caches; }
cached() { du -smc $root/cache /var/lib/nydus-p2p | awk 'END { print $1 }'; }
is_read_waiting() { grep -qvx 0 /sys/fs/fuse/connections/*/waiting; }
runs_next() { "/proc/$(pgrep -nx nydusd)/exe" --version | grep feedfacefeedface; }

# All files have one device, and keep their numbers when they are copied up and when the kernel forgets them.
keeps_identity() {
  local numbers='stat -c %d:%i / /etc /etc/text /bin/busybox' before
  before=$(inside "$numbers")
  same 1 "$(cut -d: -f1 <<<"$before" | sort -u | wc -l)"
  inside 'echo more >>/etc/text'
  forget
  same "$before" "$(inside "$numbers")"
}

# dmesg has a confined domain, which may not inherit a file of the image.
doctor_names_a_denial() {
  echo 0 >/proc/sys/kernel/printk_ratelimit
  dmesg --version <"$(find $root -name a.sum -print -quit)"
  await sh -c 'dmesg | grep dev=.fuse'
  { shoal-node doctor || true; } | grep 'PROBLEM.*SELinux.*dmesg_t.*fusefs_t'
}

# A new container reads the complete image, from Linux 5.16 on through EROFS.
reads_through_kernel() {
  ctr run --rm --null-io --snapshotter nydus "$image" "erofs-$RANDOM" /bin/md5sum -c /a.sum /busybox.sum || return
  if [[ $(uname -r) = 5.10.* ]]; then journalctl -b | grep 'no EROFS mount'; else grep -w erofs /proc/mounts; fi
}

# Labels the files for SELinux, and moves all state to XFS.
step_prepare() {
  systemctl stop containerd
  restorecon -RFx -e /usr/share/doc -e /usr/share/man -e /usr/share/locale -e /lab -e /usr/lib/modules /
  mkfs.xfs -q /dev/vdd; mount /dev/vdd /mnt; cp -a /var/lib/. /mnt
  chcon --reference=/var/lib /mnt
  echo '/dev/vdd /var/lib xfs defaults' >>/etc/fstab
}

# Makes it a Kubernetes node, which kubernetes.sh drives from then on.
step_join() {
  cp -r /lab/node/. /
  systemctl disable lab docker-registry
  systemctl enable network shell kubelet kube-proxy
  step_prepare
}

add_registry() { printf '[[registry]]\nname = "%s"\nurl = "http://%s"\n' $registry $registry >>/etc/nydus/nydus-p2p.toml; }

# Runs Shoal's own image lazily. This root has no database of packages.
step_arm64() {
  local image=$registry/shoal:nydus programs=/opt/shoal/bin
  dpkg -i --force-depends /lab/shoal_*_arm64.deb 2>/dev/null
  add_registry
  systemctl restart nydus-p2p
  shoal-node install
  ctr images pull --plain-http --snapshotter nydus "$image" >/dev/null
  same "$(nydusctl --version)" "$(ctr run --rm --snapshotter nydus "$image" app $programs/nydusctl --version </dev/null)"
  note "a container ran on $(uname -m) from $(cached) MiB of caches"
  [ "$(du -sm $root/cache | cut -f1)" -lt "$(du -cm /usr/bin/{*nydus*,shoal-node} | awk 'END { print int($1 / 2) }')" ]
  shoal-node doctor "$image"
}

step_install() {
  local reader size
  note "Linux $(uname -r), $(findmnt -no FSTYPE -T /var/lib), $(</sys/kernel/security/lsm), SELinux $(getenforce)"
  same cgroup2fs "$(stat -fc %T /sys/fs/cgroup)"
  md5sum /etc/containerd/config.toml >/root/before
  dpkg -i /lab/shoal_*-1_amd64.deb
  add_registry
  # Each step needs cold data, however slow the machine is.
  sed -i 's/"complete_after": 300/"complete_after": 86400/' /etc/nydus/config.json
  systemctl restart nydus-p2p nydus-snapshotter
  shoal-node install
  shoal-node doctor "$image"
  ctr images pull --plain-http --snapshotter nydus "$image" >/dev/null
  create app
  size=$(cached); [ "$size" -lt 16 ]
  keeps_identity

  systemctl kill --signal=STOP docker-registry
  intact a & reader=$!
  await pgrep -x md5sum; await is_read_waiting
  kill -KILL "$(pgrep -nx nydusd)"
  systemctl kill --signal=CONT docker-registry
  wait $reader

  forget; intact a
  [ "$(fincore -nbo RES $root/cache/*.data | sort -n | tail -1)" -lt $((8 << 20)) ]

  dpkg -i --force-confold /lab/shoal_*-2_*.deb
  await runs_next
  intact b
  curl -fsS 127.0.0.1:4002/metrics | grep -E "^nydus_p2p_served_bytes_total [0-9]{8}"
  if selinuxenabled; then doctor_names_a_denial; fi
}

# After a reboot. Ends with a power cut, at which the maps of chunks are on the disk and their data may not be.
step_cut() {
  local before
  # nydusd has files open until the end of a shutdown, and the disks must be clean all the same.
  lacks '(XFS|EXT4-fs).*recovery' dmesg
  resume
  same 'text more' "$(inside 'cat /etc/text' | xargs)"
  shoal-node doctor
  sync; before=$(cached)
  intact c &
  while [ "$(cached)" -lt $((before + 8)) ]; do kill -0 $!; done
  sync $root/cache/*.chunk_map
  kill -0 $!
  finish; echo b >/proc/sysrq-trigger
}

step_retire() {
  local name
  resume
  inside 'md5sum -c /*.sum; cat /bin/busybox /etc/text >/dev/null'
  sed -i 's/"complete_after": 86400/"complete_after": 1, "erofs": true/' /etc/nydus/config.json
  systemctl restart nydus-snapshotter
  await reads_through_kernel
  shoal-node doctor
  for name in $(ctr tasks ls -q); do ctr tasks delete --force "$name"; done
  ctr containers delete $(ctr containers ls -q)
  shoal-node retire --wait
  await test ! -e /usr/bin/shoal-node
  md5sum -c /root/before
  lacks nydus ps -eo comm; lacks nydus cat /proc/mounts
  ctr images pull --plain-http $registry/small:1 >/dev/null
  ctr run --rm --null-io $registry/small:1 plain /bin/true
}

# stty waits until the line has been sent.
finish() { printf '\nstep %s is done\n' "$step"; stty -F /dev/console sane; }

(set -eE -o pipefail; trap 'echo "failed: $BASH_COMMAND, in ${FUNCNAME[*]}"' ERR; "step_$step"; finish)
[ $? = 0 ] || journalctl --no-pager -o cat -n 25 -b | cut -c-300
systemctl poweroff
