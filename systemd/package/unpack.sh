#!/usr/bin/env bash
# unpack.sh SUITE ARCHITECTURE DIR PACKAGE...: unpacks Debian's packages, from the mirrors that apt uses here. Nothing is installed.
#
# PACKAGE+ stands for the first package that PACKAGE depends on, such as the current kernel.
set -euo pipefail
suite=$1 architecture=$2 root=$3
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

command -v apt-get >/dev/null || { echo "apt-get is missing: ${*:4} for $architecture can be fetched only on Debian" >&2; exit 1; }
mirror() { apt-get indextargets --format '$(REPO_URI)' "Label: $1" | sed -n 1p; }
main=$(mirror Debian) security=$(mirror Debian-Security)
[ -n "$main" ] || { echo "apt knows no Debian mirror: run apt-get update" >&2; exit 1; }
source="deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]"
echo "$source $main $suite main" >"$work/sources.list"
[[ -z $security || $suite = sid ]] || echo "$source $security $suite-security main" >>"$work/sources.list"

mkdir -p "$work"/{lists,cache/archives}/partial "$root"
options=(-o Dir::Etc::sourcelist="$work/sources.list" -o Dir::Etc::sourceparts=/dev/null -o Dir::State::lists="$work/lists"
  -o Dir::State::status=/dev/null -o Dir::Cache="$work/cache" -o APT::Sandbox::User=root -o Acquire::Languages=none
  -o APT::Architecture="$architecture" -o APT::Architectures="$architecture")
apt-get -qq "${options[@]}" update >&2
for package in "${@:4}"; do
  [[ $package != *+ ]] || package=$(apt-cache "${options[@]}" depends "${package%+}" | awk '$1 == "Depends:" && !seen++ { print $2 }')
  (cd "$work" && apt-get -qq "${options[@]}" download "$package" >&2)
  dpkg -x "$work/$package"_*.deb "$root"
done
