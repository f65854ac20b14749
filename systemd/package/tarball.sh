#!/usr/bin/env bash
# tarball.sh PROGRAMS OUTPUT: packs the binaries in PROGRAMS, with an install script, as a tarball in OUTPUT.
set -euo pipefail
programs=$1 output=$2 here=$(dirname "$0")
source "$here/programs.sh"
version=$(version_of "$programs")
name=shoal-$version-linux-$(machine_of "$programs")

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
"$here/stage.sh" "$programs" /usr/local "$work/$name"
install "$here/install.sh" "$work/$name/"
mkdir -p "$output"
tar -C "$work" --owner=0 --group=0 --sort=name -czf "$output/$name.tar.gz" "$name"
echo "$output/$name.tar.gz"
