#!/usr/bin/env bash
# image-root.sh PROGRAMS DIR: collects the files of the container image in DIR.
#
# These are the tarball's tree, which the chart copies to each node, and this machine's C library and CAs. There is no shell.
# For another architecture the C library is Debian 12's.
set -euo pipefail
umask 022
programs=$1 root=$2 here=$(dirname "$0")

"$here/stage.sh" "$programs" /usr/local "$root/opt/shoal"
install "$here/install.sh" "$root/opt/shoal/"

source "$here/programs.sh"
if is_native "$programs"; then
  system=
  libraries=$(ldd "$root"/opt/shoal/bin/* | grep -oP '/\S+(?= \(0x)' | sort -u)
else
  system=$(mktemp -d)
  trap 'rm -rf "$system"' EXIT
  "$here/unpack.sh" bookworm "$(architecture_of "$programs")" "$system" libc6 libgcc-s1
  # The loader's link may be absolute.
  loader=$(readelf --program-headers "$programs/nydusd" | grep -oP 'interpreter: \K[^]]+')
  directory=/lib/$(machine_of "$programs")-linux-gnu
  install -D "$system$directory/${loader##*/}" "$root$loader"
  libraries=$(readelf --dynamic "$root"/opt/shoal/bin/* | sed -n "s|.*(NEEDED).*\[\(.*\)\]|$directory/\1|p" | sort -u)
fi
for file in $libraries; do install -D "$system$file" "$root$file"; done
libc=$(dirname "$(grep '/libc\.so' <<<"$libraries")")
# glibc before 2.34 loads these to resolve a name.
for file in "$libc"/lib{nss_dns,nss_files,resolv}.so.2; do
  [ ! -e "$system$file" ] || install -D "$system$file" "$root$file"
done
for file in /usr/share/doc/{libc6,libgcc-s1,ca-certificates}/copyright; do
  [ ! -e "$file" ] || install -D "$file" "$root$file"
done
# As on Debian, Fedora and SUSE.
for bundle in /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt /etc/ssl/ca-bundle.pem; do
  [ ! -s $bundle ] || break
done
install -D -m 644 $bundle "$root/etc/ssl/certs/ca-certificates.crt"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
printf '%s\n' root:x:0:0::/root: shoal:x:65532:65532::/: >"$root/etc/passwd"
printf '%s\n' root:x:0: shoal:x:65532: >"$root/etc/group"
install -d -m 1777 "$root/tmp"
