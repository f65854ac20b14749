#!/usr/bin/env bash
# release.sh PROGRAMS OUTPUT [FLAG...]: collects everything that a release publishes in OUTPUT/shoal-VERSION, and prints that folder.
# Directories for several architectures are separated by colons. Flags go to cargo-deb. Nothing is pushed.
set -euo pipefail
shopt -s inherit_errexit
IFS=: read -ra directories <<<"$1"
here=$(dirname "$0")
source "$here/programs.sh"
version=$(version_of "${directories[0]}")
folder=$(realpath -m "$2/shoal-$version")

command -v helm >/dev/null || { echo "helm is not on PATH: install it first" >&2; exit 1; }
grep -qx "## $version" "$here/../../CHANGELOG.md" || { echo "CHANGELOG.md has no section for $version: write it first" >&2; exit 1; }
# The folder gets its name last, so that an interrupted run leaves nothing that looks complete.
mkdir -p "$2"
work=$(mktemp -d "$folder.XXXXXX")
trap 'rm -rf "$work"' EXIT
{
  for programs in "${directories[@]}"; do
    "$here/deb.sh" "$programs" "$work" "${@:3}"
    "$here/tarball.sh" "$programs" "$work"
  done
  "$here/image.sh" "$1" "$work"
  helm package "$here/../../config/kubernetes" --destination "$work"
} >/dev/null
cp "$here/../../CHANGELOG.md" "$work/"
# That page has no links, so that it can be read by itself.
cp "$here/../../docs/start/release.md" "$work/README.md"
sums=$(cd "$work" && sha256sum -- *)
echo "$sums" >"$work/SHA256SUMS"
chmod 755 "$work"
rm -rf "$folder"
mv "$work" "$folder"
echo "$folder"
