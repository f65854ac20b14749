#!/usr/bin/env bash
# system.sh PURPOSE: provides the programs and libraries that one purpose needs, and changes the machine as little as it can.
#
# What the machine has is used, whichever package or distribution it came from. With apt, missing tools and libraries are installed,
# and no package is removed. Servers, and programs whose packages have a service or conflict with another, are only unpacked
# into `servers` in the target directory. Without apt or root, the script names what is missing.
set -euo pipefail
shopt -s inherit_errexit
servers=$(realpath -m "${CARGO_TARGET_DIR:-$(dirname "$0")/../../target}/servers")
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin:$servers/usr/bin

to_install=() to_unpack=() missing=()

has() { local name; for name; do command -v "$name" || return; done; }
has_library() { ldconfig -p | grep -F "$1"; }
has_header() { cc -E -xc - <<<"#include <$1>"; }
has_static_libc() { cc -static -xc -o /dev/null - <<<'int main(void) { return 0; }'; }
has_protobuf_types() { "${PROTOC:-protoc}" ${PROTOC_INCLUDE:+-I "$PROTOC_INCLUDE"} -o /dev/null google/protobuf/empty.proto; }
has_static_busybox() { has busybox-static || { has busybox && ! ldd "$(command -v busybox)"; }; }
has_one_file() { local file; for file; do [ ! -s "$file" ] || return 0; done; return 1; }
is_installed() { [[ $(dpkg-query -W -f '${Status}' "$1" 2>/dev/null) = *'ok installed' ]]; }

# tool PACKAGE WHAT CHECK...: the package is to be installed if the check fails. Without a check, WHAT is a list of programs.
tool() {
  is_met "${@:2}" || is_installed "$1" || [[ " ${to_install[*]} " = *" $1 "* ]] || { to_install+=("$1"); missing+=("$2 ($1)"); }
}
# server 'PACKAGE LIBRARY...' WHAT CHECK...: the package is to be unpacked if the check fails. Its libraries are to be installed.
server() {
  local package libraries library
  read -r package libraries <<<"$1"
  is_met "${@:2}" && return
  to_unpack+=("$package")
  missing+=("$2 ($package)")
  for library in $libraries; do is_installed "$library" || to_install+=("$library"); done
}
is_met() { if [ $# = 1 ]; then has $1; else "${@:2}"; fi >/dev/null 2>&1; }

for_build() {
  has cargo >/dev/null || fail "cargo is not on PATH: install Rust with rustup (https://rustup.rs), and open a new shell. sudo drops PATH; use: sudo -E env PATH=\"\$PATH\" make"
  tool gcc cc
  tool libc6-dev 'the headers of the C library' has_header stdio.h
  tool protobuf-compiler protoc has "${PROTOC:-protoc}"
  tool libprotobuf-dev "protobuf's standard .proto files" has_protobuf_types
  tool ca-certificates 'CA certificates' has_one_file /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt /etc/ssl/ca-bundle.pem
}

for_packages() {
  for_build
  tool python3-venv 'python3 with venv' python3 -c 'import ensurepip, venv'
  tool binutils readelf
  tool xz-utils xz
  tool util-linux flock
}

for_containers() {
  for_build
  "$(dirname "$0")/cgroups.sh"
  server containerd 'containerd ctr containerd-shim-runc-v2'
  server 'runc libseccomp2' runc
  server docker-registry docker-registry
  tool libc6-dev 'a static C library' has_static_libc
  tool curl curl
}

for_demo() {
  for_containers
  [ -z "${IMAGE:-}" ] || return 0
  tool mmdebstrap 'mmdebstrap, unless you name an image with IMAGE=' has mmdebstrap
  tool debian-archive-keyring "Debian's keys, likewise" has_one_file /usr/share/keyrings/debian-archive-keyring.gpg
}

for_tests() {
  for_containers
  server busybox-static 'a static busybox' has_static_busybox
  server containernetworking-plugins 'CNI plugins in /usr/lib/cni' has_one_file {,"$servers"}/usr/lib/cni/bridge
  server 'e2fsprogs libext2fs2 libcom-err2 libss2' 'mkfs.ext4 lsattr'
  server 'fuse3 libfuse3-3' mount.fuse3
  server 'procps libproc2-0 libncursesw6' 'pgrep ps sysctl'
  server 'rsync libpopt0' rsync
  server 'skopeo libdevmapper1.02.1 libgpgme11 gpg' skopeo
  tool binutils 'readelf strip'
  tool erofs-utils fsck.erofs
  tool faketime faketime
  tool git git
  tool iproute2 'ip ss tc'
  tool iptables iptables
  tool jq jq
  tool liblz4-1 liblz4 has_library liblz4.so.1
  tool libzstd1 libzstd has_library libzstd.so.1
  tool mmdebstrap mmdebstrap
  tool nodejs node
  tool openssl openssl
  tool python3-cryptography "Python's cryptography" /usr/bin/python3 -c 'import cryptography'
  tool python3-venv 'python3 with venv' /usr/bin/python3 -c 'import ensurepip, venv'
  tool sqlite3 sqlite3
  tool strace strace
  # Missing only where it is not the init, as in a container. The tests boot it in namespaces.
  tool systemd 'systemctl systemd-analyze'
  tool util-linux-extra fincore
  tool xz-utils xz
}

# The machines that install Shoal's package have this one's package database.
for_machines() {
  for_tests
  tool procps "the package procps, on which Shoal's depends" is_installed procps
}

for_viewers() {
  for_tests
  tool chromium chromium
  server prometheus 'prometheus promtool'
}

for_bench() {
  for_tests
  server 'nginx libpcre2-8-0' nginx
}

for_vm() {
  for_tests
  tool qemu-system-x86 qemu-system-x86_64
  tool qemu-system-arm qemu-system-aarch64
  tool kmod depmod
  tool cpio cpio
  tool attr setfattr
}

fail() { printf 'setup: %s\n' "$@" >&2; exit 1; }

# Another apt may hold the lock on a machine that has just booted. needrestart would restart the machine's services.
apt_get() { DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 LC_ALL=C apt-get -o DPkg::Lock::Timeout=600 -qq "$@"; }

enabled_units() { [ ! -d /etc/systemd/system ] || find /etc/systemd/system -type l -path '*.wants/*' | sort; }

install_tools() {
  local command=(install --yes --no-remove --no-upgrade --no-install-recommends "${to_install[@]}") plan updated
  plan=$(apt_get --simulate "${command[@]}" 2>&1) ||
    fail "$plan" "apt cannot add these packages without removing others, or does not know them: ${to_install[*]}" "nothing was installed; provide them in another way"
  # apt writes the installed version in brackets.
  updated=$(awk '$1 == "Inst" && $3 ~ /^\[/ { printf " %s", $2 }' <<<"$plan")
  [ -z "$updated" ] || echo "setup: these need newer versions of:$updated"
  enabled_units >"$work/enabled"
  apt_get "${command[@]}" >"$work/log" 2>&1 || fail "$(tail -n 20 "$work/log")" "apt could not install ${to_install[*]}"
  # systemd's package enables some of its own units.
  [[ " ${to_install[*]} " != *' systemd '* ]] || enabled_units | comm -13 "$work/enabled" - | xargs -r -d '\n' rm
}

unpack_servers() {
  local root=$work/root package folder
  (cd "$work" && apt_get -o APT::Sandbox::User=root download "${to_unpack[@]}") || fail "apt could not download ${to_unpack[*]}"
  for package in "$work"/*.deb; do dpkg-deb --extract "$package" "$root"; done
  rm -rf "$root/usr/share"

  # All programs end in usr/bin, so that one entry of PATH finds them.
  mkdir -p "$root"/usr/{bin,lib} "$servers"
  for folder in bin:bin sbin:bin usr/sbin:bin lib:lib; do
    [ ! -d "$root/${folder%:*}" ] || cp -alT --remove-destination "$root/${folder%:*}" "$root/usr/${folder#*:}"
  done
  rm -rf "$root/usr/sbin"
  # The machine's own busybox comes first on PATH, and may be linked dynamically.
  [ ! -e "$root/usr/bin/busybox" ] || ln -s busybox "$root/usr/bin/busybox-static"
  # Hard links appear whole, so an interrupted run leaves no part of a program.
  cp -al --remove-destination "$root/usr" "$servers/"
}

declare -F "for_${1:-}" >/dev/null || fail "name a purpose: build, packages, demo, tests, machines, viewers, bench or vm"
"for_$1"
[ ${#missing[@]} -gt 0 ] || exit 0

if ! has apt-get >/dev/null; then
  fail "this machine lacks the following, with Debian's package in parentheses. Install them, and try again:" "${missing[@]/#/  }"
fi
if [[ ${#to_install[@]} -gt 0 && $(id -u) != 0 ]]; then
  fail "run this as root, and try again: apt-get install --no-remove --no-install-recommends ${to_install[*]}"
fi
[ ${#to_install[@]} = 0 ] || echo "setup: installing, with their dependencies: ${to_install[*]}"
[ ${#to_unpack[@]} = 0 ] || echo "setup: unpacking into $servers, without installing them: ${to_unpack[*]}"

mkdir -p "${servers%/*}"
work=$(mktemp -d "$servers.XXXXXX")
trap 'rm -rf "$work"' EXIT
# One broken source, such as a third party's, must not stop what the others can provide.
[ "$(id -u)" != 0 ] || apt_get update || echo "setup: going on with the package lists that apt has" >&2
[ ${#to_install[@]} = 0 ] || install_tools
[ ${#to_unpack[@]} = 0 ] || unpack_servers
