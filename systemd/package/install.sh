#!/bin/sh
# Installs, upgrades or removes the files of this tarball in /usr/local.
set -eu
umask 022
cd "$(dirname "$0")"
prefix=/usr/local
# The installed files, so that any version of this script can remove any other.
manifest=$prefix/lib/shoal/manifest
units='nydus-p2p.service nydus-snapshotter.socket nydus-snapshotter.service'
# The chart sets this, because it deletes this tree afterwards.
links=${SHOAL_LINK_PROGRAMS:-}

usage() {
  cat <<EOF
usage: $0 [install [--no-mirror] | remove | purge [--force]]
  install  install or upgrade in $prefix; keeps /etc/nydus and running containers (default)
           --no-mirror: keep nydus-p2p.service off, until /etc/nydus/nydus-p2p.disabled is deleted
  remove   stop the services and delete the programs
  purge    also delete /etc/nydus, and the state and caches in their default directories
           --force: even if containerd still has snapshots there
EOF
}

fail() {
  echo "shoal: $*" >&2
  exit 1
}

has() { command -v "$1" >/dev/null; }

is_installed() { [ -f "$prefix/$1" ] && [ "$(sha256sum <"$1")" = "$(sha256sum <"$prefix/$1")" ]; }

delete_listed() { (cd $prefix && xargs -r rm -f); }

# Nydus, which Kata also brings, has the same names and the same socket.
refuse_other_nydus() {
  advice="remove it first, as $PWD/share/doc/shoal/docs/guides/migrate.md says"
  ! grep -qs 'run/containerd-nydus/containerd-nydus-grpc.sock$' /proc/net/unix || fail "another nydus snapshotter is running: $advice"
  for file in bin/containerd-nydus-grpc bin/nydusd; do
    [ ! -e $prefix/$file ] || is_installed $file || fail "$prefix/$file is of another installation: $advice"
  done
}

# Fails where the file has to be copied.
link_program() { [ -n "$links" ] && [ "${1%%/*}" = bin ] && ln -f "$1" "$prefix/$1.new" 2>/dev/null; }

install_files() {
  [ -d $prefix/lib/shoal ] || refuse_other_nydus
  bin/nydusd --version >/dev/null || fail "the programs do not run on this machine"
  lib/shoal/check-upgrade
  mkdir -p $prefix/lib/shoal
  files=$(find bin lib share -type f)
  for file in $files; do
    mode=644
    [ ! -x "$file" ] || mode=755
    [ "${file%%/*}" != bin ] || [ -z "$links" ] || [ ! "$file" -ef "$prefix/$file" ] || continue
    # systemd would take a unit with a newer time for changed.
    case $file in lib/systemd/*) ! is_installed "$file" || continue ;; esac
    # Renaming leaves running programs intact, and a restart never sees half a file.
    link_program "$file" || install -D -m $mode "$file" "$prefix/$file.new"
    # Nor does a boot after a power cut. XFS may keep a new name without its data.
    case $file in bin/* | lib/*) sync "$prefix/$file.new" ;; esac
    mv -f "$prefix/$file.new" "$prefix/$file"
  done
  for file in config.toml nydus-p2p.toml; do
    [ -e /etc/nydus/$file ] || install -D -m 644 etc/$file /etc/nydus/$file
  done
  [ -e /etc/nydus/config.json ] || install -m 600 etc/config.json /etc/nydus/
  [ "$flag" != --no-mirror ] || : >/etc/nydus/nydus-p2p.disabled
  replaces=
  if [ -f $manifest ]; then
    replaces=--replaces
    grep -vxF "$files" $manifest | delete_listed
  elif has systemctl; then
    systemctl --quiet --no-reload enable $units
  fi
  echo "$files" >$manifest
  $prefix/lib/shoal/lifecycle restart $replaces
}

remove_files() {
  if [ ! -f $manifest ]; then
    [ ! -e $prefix/bin/containerd-nydus-grpc ] || fail "the programs in $prefix/bin were not installed by this script"
    return
  fi
  has pgrep || fail "pgrep is missing: install procps"
  $prefix/lib/shoal/lifecycle stop
  if has systemctl; then systemctl --quiet --no-reload disable $units; fi
  reloads=
  if [ -d /run/systemd/system ] && bin/shoal-node check-reload; then reloads=yes; fi
  delete_listed <$manifest
  sed -n 's|\(\.service\.d\)/.*|\1|p' $manifest | while read -r directory; do
    [ ! -d "$prefix/$directory" ] || rmdir --ignore-fail-on-non-empty "$prefix/$directory"
  done
  rm -rf $prefix/lib/shoal $prefix/share/shoal $prefix/share/doc/shoal
  if [ -n "$reloads" ]; then systemctl daemon-reload; fi
}

case ${1:-} in --no-mirror) set -- install "$@" ;; esac
action=${1:-install} flag=${2:-}
case $action${flag:+ $flag}${3:+ $3} in
  install | 'install --no-mirror' | remove | purge | 'purge --force') ;;
  -h | --help) usage; exit ;;
  *) usage >&2; exit 2 ;;
esac
[ "$(id -u)" = 0 ] || fail "run this as root"
[ ! -e /usr/lib/shoal/lifecycle ] || fail "the Debian package shoal is installed: use apt-get instead"
if [ "$action" = install ]; then install_files; else remove_files; fi
if [ "$action" = purge ]; then lib/shoal/lifecycle purge "$flag"; fi
