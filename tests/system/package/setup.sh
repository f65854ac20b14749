# Runs in a fresh Debian 12 with systemd, whose /src has the Makefile and the scripts. Compiling is not the subject, so cargo fails.
cd /src
fail() { echo "$*" >&2; exit 1; }
packages() { dpkg-query -W -f '${db:Status-Status} ${Package}\n' | sed -n 's/^installed //p' | sort; }
services() { find /etc/systemd /lib/systemd/{system,user} /etc/init.d /etc/rc?.d ! -type d | sort; }

# stand_in PACKAGE FIELDS PROGRAM...
stand_in() {
  mkdir -p "/tmp/$1"/{DEBIAN,usr/bin}
  printf 'Package: %s\nVersion: 9\nArchitecture: all\nMaintainer: none\nDescription: none\n%b\n' "$1" "$2" >"/tmp/$1/DEBIAN/control"
  for program in "${@:3}"; do install /bin/true "/tmp/$1/usr/bin/$program"; done
  dpkg-deb --build "/tmp/$1" >/dev/null
  dpkg --install "/tmp/$1.deb" >/dev/null
}

# harmless COMMAND...: leaves its output in /tmp/log.
harmless() {
  packages >/tmp/packages
  services >/tmp/services
  "$@" >/tmp/log 2>&1 || grep -q 'cannot compile' /tmp/log || fail "$* has failed: $(cat /tmp/log)"
  removed=$(packages | comm -23 /tmp/packages -)
  [ -z "$removed" ] || fail "$* has removed $removed"
  services | diff /tmp/services - || fail "$* has changed the services"
}

for program in cargo rustc; do
  printf '#!/bin/sh\necho cannot compile\nexit 1\n' >/usr/local/bin/$program
  chmod +x /usr/local/bin/$program
done
printf '#!/bin/sh\necho /tmp\n' >/usr/local/bin/rustc
mkdir -p target/tools/zig/bin
ln -s /bin/true target/tools/zig/bin/pip
ln -s /usr/local/bin/cargo target/tools/zig/bin/cargo-zigbuild
stand_in containerd.io 'Provides: containerd, runc\nConflicts: containerd, runc\nReplaces: containerd, runc' containerd ctr containerd-shim-runc-v2 runc
stand_in docker-ce 'Depends: containerd.io' dockerd

# A package that cannot be had without a removal.
stand_in rival 'Conflicts: protobuf-compiler'
packages >/tmp/before
if make deb >/tmp/log 2>&1; then fail "make deb has passed"; fi
grep -q 'without removing others' /tmp/log || fail "$(cat /tmp/log)"
packages | diff /tmp/before -
dpkg --purge rival >/dev/null

harmless make deb
head -n 1 /tmp/log | grep -q '^setup: installing.* protobuf-compiler' || fail "it does not begin with the packages: $(cat /tmp/log)"
grep -q 'cannot compile' /tmp/log
[ ! -e target/servers ] || fail "make deb has fetched servers"
echo 'int main(void) { return 0; }' | cc -xc -o /tmp/program -

harmless tests/setup.sh demo
[ "$(ls target/servers/usr/bin)" = docker-registry ] || fail "Docker's containerd was not used: $(ls target/servers/usr/bin)"

dpkg --purge docker-ce containerd.io >/dev/null
harmless tests/setup.sh tests
for program in containerd ctr runc docker-registry skopeo rsync fusermount3; do "target/servers/usr/bin/$program" --version >/dev/null; done
if ldd target/servers/usr/bin/busybox-static >/dev/null 2>&1; then fail "busybox is not static"; fi

# As in a container.
dpkg --purge --force-all systemd e2fsprogs >/dev/null 2>&1
services() { find /etc/systemd -type l -path '*.wants/*' | sort; }
harmless tests/setup.sh tests
truncate -s 8M /tmp/disk
target/servers/usr/bin/mkfs.ext4 -q /tmp/disk

harmless tests/setup.sh tests
[ ! -s /tmp/log ] || fail "a second run had work to do: $(cat /tmp/log)"
