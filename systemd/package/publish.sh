#!/usr/bin/env bash
# publish.sh FOLDER REGISTRY: pushes a release folder's image to REGISTRY/shoal:VERSION, and its chart to REGISTRY/charts/shoal:VERSION.
# The pushed chart names that image by its digest, and so installs without a value.
#
# Both pushes use the credentials of Docker's configuration. TARGET_INSECURE=true accepts any certificate, and plain HTTP.
set -euo pipefail
shopt -s inherit_errexit nullglob
fail() { echo "publish: $*" >&2; exit 1; }
folder=$1 registry=${2%/}
host=${registry%%/*}

[[ $registry =~ ^[][a-zA-Z0-9.:-]+(/[a-z0-9._-]+)*$ && $host =~ [.:]|^localhost$ ]] ||
  fail "REGISTRY is '$registry': write a host and a path in lower case, without a scheme, as in REGISTRY=registry.example.com/team"
[ -f "$folder/SHA256SUMS" ] || fail "$folder is no release folder: run \`make release\`, or name one with FOLDER="
folder=$(realpath "$folder")
(cd "$folder" && sha256sum --check --quiet SHA256SUMS) || fail "$folder does not match its checksums"
archives=("$folder"/shoal-*-image-*.tar) charts=("$folder"/shoal-*.tgz)
[[ ${#archives[@]} = 1 && ${#charts[@]} = 1 ]] || fail "$folder must have one image archive and one chart"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tar -xzf "${charts[0]}" -C "$work"
version=$(sed -n 's/^version: //p' "$work/shoal/Chart.yaml")
grep -q '"shoal.imageName"' "$work/shoal/templates/_helpers.tpl" || fail "the chart of $folder is too old to name its image"

# The folder may have no programs for this machine.
tarball=$folder/shoal-$version-linux-$(uname -m).tar.gz
[ ! -f "$tarball" ] || tar -xzf "$tarball" -C "$work" --strip-components=1 --wildcards '*/bin/nydusify'
PATH=$work/bin:$PATH:${NATIVE:-/nonexistent}
command -v nydusify >/dev/null || fail "$folder has no programs for $(uname -m), and nydusify is not on PATH"

[ -z "${DOCKER_AUTH_CONFIG:-}" ] || { export HELM_REGISTRY_CONFIG=$work/auth.json; echo "$DOCKER_AUTH_CONFIG" >"$HELM_REGISTRY_CONFIG"; }
# remote WORD...: runs Helm with the rules for TLS that nydusify has, and leaves its errors in the log.
remote() {
  if [[ ${TARGET_INSECURE:-} = true || $host =~ ^(localhost|127\.[0-9.]+|\[::1\])(:[0-9]+)?$ ]]; then
    helm "$@" --insecure-skip-tls-verify || helm "$@" --plain-http
  else
    helm "$@"
  fi 2>"$work/log"
}

image=$registry/shoal:$version
digest=$(tar -xOf "${archives[0]}" index.json | grep -oE 'sha256:[0-9a-f]{64}')
# Any failure but a missing chart shows again in the push.
published=$(remote show chart "oci://$registry/charts/shoal" --version "$version") || published=
[[ -z $published || $published = *"$digest"* ]] || fail "$registry has version $version with another image: raise the version, or delete that chart"

# The image goes first, so that no chart names a missing one.
nydusify copy --all-platforms --source "file://${archives[0]}" --target "$image" --work-dir "$work/copy" ||
  fail "the image is not pushed. For a private CA set SSL_CERT_FILE, and for plain HTTP set TARGET_INSECURE=true"

# Each packing gives another digest, which users may have pinned.
if [ -z "$published" ]; then
  # Not as a default value, which `helm upgrade --reuse-values` would carry into the next version.
  printf 'annotations:\n  shoal/image: "%s"\n' "$image@$digest" >>"$work/shoal/Chart.yaml"
  helm package "$work/shoal" --destination "$work" >/dev/null
  remote push "$work/shoal-$version.tgz" "oci://$registry/charts" >&2 || fail "the image is pushed, but the chart is not: $(<"$work/log")"
fi

echo "pushed $image@$digest and its chart. To install them:"
echo "helm install shoal oci://$registry/charts/shoal --version $version -n shoal --create-namespace"
