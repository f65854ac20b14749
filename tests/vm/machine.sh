# Builds and boots the emulated machines of run.sh. What is built stays in $tools.

unpack() { "$repository/systemd/package/unpack.sh" "$@"; }
debian_mirror() { apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p; }
# label TYPE DIR: for SELinux, on a disk that the guest cannot write.
label() { find "$2" -exec setfattr -h -n security.selinux -v "system_u:object_r:$1:s0" {} +; }
# disk DIR IMAGE SIZE
disk() { rm -f "$2.new"; mkfs.ext4 -q -d "$1" "$2.new" "$3" >/dev/null; mv "$2.new" "$2"; }

# kernel NAME SUITE ARCHITECTURE PACKAGE: makes $tools/NAME with vmlinuz, a disk of modules, and an initrd that mounts the disks.
kernel() {
  local target=$tools/$1 tree=$work/kernel initrd=$work/initrd version module number=10
  [ ! -e "$target/modules.img" ] || return 0
  mkdir -p "$target" "$initrd"/{dev,proc,root,modules}
  unpack "$2" "$3" "$tree" "$4+" busybox-static
  [ -d "$tree/lib" ] || ln -s usr/{bin,lib} "$tree"
  version=$(ls "$tree/lib/modules")
  cp "$tree/boot/vmlinuz-$version" "$target/vmlinuz"
  find "$tree/lib/modules/$version"/kernel/{drivers,sound} -mindepth 1 -maxdepth 1 ! -name block ! -name virtio ! -name net -exec rm -r {} +
  find "$tree/lib/modules/$version/kernel/drivers/net" -mindepth 1 -maxdepth 1 -type d -exec rm -r {} +
  depmod -b "$tree" "$version"
  for module in $(modprobe -d "$tree" -S "$version" -aD virtio_pci virtio_blk crc32c_generic ext4 | awk '/^insmod/ && !seen[$2]++ { print $2 }'); do
    number=$((number + 1))
    xz -dcf "$module" >"$initrd/modules/$number.ko"
  done
  install -D "$tree/bin/busybox" "$initrd/bin/busybox"
  install "$here/init.sh" "$initrd/init"
  (cd "$initrd"; find . | cpio --quiet --create --format=newc) >"$target/initrd"
  label modules_object_t "$tree/lib/modules"
  disk "$tree/lib/modules" "$target/modules.img" 400M
  rm -r "$tree" "$initrd"
}

# Debian 12 with both security modules, and with a containerd whose ctr pulls lazily.
debian_root() {
  local root=$work/root
  [ ! -e "$tools/debian-amd64.img" ] || return 0
  mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io --include=systemd-sysv,dbus,udev,kmod,procps,util-linux-extra,curl \
    --include=ca-certificates,containerd,docker-registry,xfsprogs,apparmor,selinux-policy-default,policycoreutils \
    --include=iproute2,iptables,containernetworking-plugins bookworm "$root" "$(debian_mirror)"
  rm "$root/etc/dpkg/dpkg.cfg.d/99mmdebstrap"
  finish_root amd64 "$tools/debian-amd64.img"
}

# The same for arm64, without security modules. Its packages are only unpacked, because their scripts cannot run here.
arm64_root() {
  local root=$work/root name
  [ ! -e "$tools/debian-arm64.img" ] || return 0
  mmdebstrap --quiet --variant=extract --architectures=arm64 --hook-dir=/usr/share/mmdebstrap/hooks/merged-usr --include='?essential' \
    --include=systemd-sysv,mawk,mount,kmod,procps,ca-certificates,containerd,docker-registry bookworm "$root" "$(debian_mirror)"
  for name in passwd group; do cp "$root/usr/share/base-passwd/$name.master" "$root/etc/$name"; done
  systemd-sysusers --root="$root" - <<<'u docker-registry'
  ln -s mawk "$root/usr/bin/awk"
  openssl rand -hex 16 >"$root/etc/machine-id"
  mkdir -p "$root/etc/ssl/certs"; cat "$root"/usr/share/ca-certificates/mozilla/* >"$root/etc/ssl/certs/ca-certificates.crt"
  # systemctl would run the guest's programs for a unit that also has an init script.
  rm "$root"/etc/init.d/*
  systemctl --quiet --root="$root" enable containerd docker-registry
  finish_root arm64 "$tools/debian-arm64.img"
}

# finish_root ARCHITECTURE IMAGE: adds the unit that runs debian.sh to the tree in $root, and makes it a disk.
finish_root() {
  unpack sid "$1" "$work/containerd" containerd
  cp "$work"/containerd/usr/bin/* "$root/usr/bin/"
  mkdir -p "$root"/{lab,usr/lib/modules}
  echo '127.0.0.1 localhost' >"$root/etc/hosts"; : >"$root/etc/resolv.conf"
  ln -sf /lab/registry.yml "$root/etc/docker/registry/config.yml"
  printf '%s\n' [Unit] 'After=containerd.service docker-registry.service' [Service] Environment=HOME=/root \
    'ExecStart=/bin/bash /lab/debian.sh' [Install] WantedBy=multi-user.target >"$root/etc/systemd/system/lab.service"
  printf '%s\n' DefaultTimeoutStartSec=900 DefaultDeviceTimeoutSec=900 DefaultTimeoutStopSec=30 >>"$root/etc/systemd/system.conf"
  systemctl --quiet --root="$root" enable lab.service
  systemctl --quiet --root="$root" mask getty.target timers.target e2scrub_reap.service
  disk "$root" "$2" 6G
  rm -r "$root"
}

# emulator KERNEL STEP [PARAMETER...]: sets `qemu` to the command that boots the disks in $work, and `log` to the file of its console.
emulator() {
  local kernel=$tools/$1 console=ttyS0 drive
  log=$logs/$machine-$2.log
  qemu=(qemu-system-x86_64 -accel tcg -cpu Nehalem)
  # Its clock counts instructions. By this machine's clock it moves about 1 MB/s, and nydusd would time the mirror out.
  [ "$1" != arm64 ] || { qemu=(qemu-system-aarch64 -machine virt -cpu neoverse-n1 -icount shift=0); console=ttyAMA0; }
  for drive in "$work/root.img" "$kernel/modules.img,readonly=on" "$work/lab.img,readonly=on" "$work/spare.img"; do
    qemu+=(-drive "if=virtio,format=raw,cache=unsafe,file=$drive")
  done
  # The emulator translates code once for each address, so these must not be random.
  qemu+=(-nodefaults -display none -no-reboot -m 2G -serial "file:$log" -kernel "$kernel/vmlinuz" -initrd "$kernel/initrd"
    -append "console=$console quiet panic=-1 norandmaps mitigations=off nowatchdog no_timer_check cryptomgr.notests step=$2 ${*:3}")
}

# boot KERNEL STEP [PARAMETER...]: runs a step of the guest's script. The machine has no network but loopback.
boot() {
  local qemu log
  emulator "$@"
  timeout 1800 "${qemu[@]}" 2>"$logs/qemu.log"
  grep -a '^note: ' "$log" || true
  grep -aq "^step $2 is done" "$log" || { tail -n 60 "$log" "$logs/qemu.log"; return 1; }
}
