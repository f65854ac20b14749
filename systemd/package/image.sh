#!/usr/bin/env bash
# image.sh PROGRAMS OUTPUT [IMAGE]: packs the binaries in PROGRAMS as an OCI archive in OUTPUT, and pushes it to IMAGE.
#
# nydusify pushes, with the credentials of Docker's configuration. TARGET_INSECURE=true accepts any certificate, and plain HTTP.
set -euo pipefail
programs=$1 output=$2 image=${3:-} here=$(dirname "$0")
version=$("$programs/nydus-p2p" --version)
version=${version##* }
archive=$(realpath -m "$output/shoal-$version-image-$(uname -m).tar")
case $(uname -m) in x86_64) architecture=amd64 ;; aarch64) architecture=arm64 ;; *) architecture=$(uname -m) ;; esac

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

"$here/image-root.sh" "$programs" "$work/root"
pack "$work/root" . >"$work/layer.tar"
layer=$(gzip -n "-${GZIP_LEVEL:-6}" <"$work/layer.tar" | add layer.v1.tar+gzip)
config=$(add config.v1+json <<EOF
{"architecture":"$architecture","os":"linux","rootfs":{"type":"layers","diff_ids":["sha256:$(digest "$work/layer.tar")"]},
 "config":{"Env":["PATH=/opt/shoal/bin"],"Cmd":["nydus-p2p"],"Labels":{"org.opencontainers.image.version":"$version"}}}
EOF
)
manifest=$(add manifest.v1+json <<<"{\"schemaVersion\":2,\"mediaType\":\"$type.manifest.v1+json\",\"config\":{$config},\"layers\":[{$layer}]}")
echo "{\"schemaVersion\":2,\"manifests\":[{$manifest}]}" >"$work/layout/index.json"
echo '{"imageLayoutVersion":"1.0.0"}' >"$work/layout/oci-layout"
pack "$work/layout" oci-layout index.json blobs >"$archive"
echo "$archive"

[ -z "$image" ] || "$programs/nydusify" copy --source "file://$archive" --target "$image" --work-dir "$work/copy"
