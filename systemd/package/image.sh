#!/usr/bin/env bash
# image.sh PROGRAMS OUTPUT [IMAGE]: packs the binaries in PROGRAMS as an OCI archive in OUTPUT, and pushes it to IMAGE.
# Directories for several architectures, separated by colons, give an index.
#
# nydusify pushes, with the credentials of Docker's configuration. TARGET_INSECURE=true accepts any certificate, and plain HTTP.
set -euo pipefail
shopt -s inherit_errexit
IFS=: read -ra directories <<<"$1"
output=$2 image=${3:-} here=$(dirname "$0")
source "$here/programs.sh"
version=$(version_of "${directories[0]}")
machines=$(for programs in "${directories[@]}"; do machine_of "$programs"; done | paste -sd-)
archive=$(realpath -m "$output/shoal-$version-image-$machines.tar")

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/layout/blobs/sha256" "$output"
type=application/vnd.oci.image

# The same programs give the same digest.
pack() { tar -C "$1" --owner=0 --group=0 --numeric-owner --sort=name --mtime=@0 -c "${@:2}"; }
digest() { sha256sum "$1" | cut -d' ' -f1; }
# add TYPE: stores standard input as a blob, and prints the fields of its descriptor.
add() {
  local hex
  cat >"$work/$1"
  hex=$(digest "$work/$1")
  printf '"mediaType":"%s","digest":"sha256:%s","size":%s' "$type.$1" "$hex" "$(stat -c %s "$work/$1")"
  mv "$work/$1" "$work/layout/blobs/sha256/$hex"
}

# add_image PROGRAMS: prints its descriptor.
add_image() {
  local platform layer config manifest
  platform="\"architecture\":\"$(architecture_of "$1")\",\"os\":\"linux\""
  rm -rf "$work/root"
  "$here/image-root.sh" "$1" "$work/root" >&2
  pack "$work/root" . >"$work/layer.tar"
  layer=$(gzip -n "-${GZIP_LEVEL:-6}" <"$work/layer.tar" | add layer.v1.tar+gzip)
  # By this PATH the snapshotter knows the image, and never loads it lazily.
  config=$(add config.v1+json <<EOF
{$platform,"rootfs":{"type":"layers","diff_ids":["sha256:$(digest "$work/layer.tar")"]},
 "config":{"Env":["PATH=/opt/shoal/bin"],"Cmd":["nydus-p2p"],"Labels":{"org.opencontainers.image.version":"$version"}}}
EOF
  )
  manifest=$(add manifest.v1+json <<<"{\"schemaVersion\":2,\"mediaType\":\"$type.manifest.v1+json\",\"config\":{$config},\"layers\":[{$layer}]}")
  echo "{$manifest,\"platform\":{$platform}}"
}
index() { echo "{\"schemaVersion\":2,\"mediaType\":\"$type.index.v1+json\",\"manifests\":[$1]}"; }

top=$(for programs in "${directories[@]}"; do add_image "$programs"; done | paste -sd,)
[ ${#directories[@]} = 1 ] || top="{$(index "$top" | add index.v1+json)}"
# Without a name, `ctr images import` would keep no image.
names="\"io.containerd.image.name\":\"localhost/shoal:$version\",\"org.opencontainers.image.ref.name\":\"$version\""
index "${top%\}},\"annotations\":{$names}}" >"$work/layout/index.json"
echo '{"imageLayoutVersion":"1.0.0"}' >"$work/layout/oci-layout"
pack "$work/layout" oci-layout index.json blobs >"$archive"
echo "$archive"

[ -z "$image" ] ||
  "$(runnable "${directories[0]}")/nydusify" copy --all-platforms --source "file://$archive" --target "$image" --work-dir "$work/copy"
