#!/usr/bin/env bash
# run.sh [MACHINE...]: tests the packages on Debian's kernels, in emulated machines. Needs root on Debian 12 for x86-64.
#
#   5.10, 6.1, 6.12   that kernel with systemd, cgroup v2 and AppArmor: the steps of debian.sh
#   selinux           the same on 6.12 with XFS, and SELinux enforcing
#   kubernetes        that machine as a node of tests/k8s/lab.sh, with the chart: kubernetes.sh
#   arm64             a published release on 6.12 with pages of 16 KiB: its container image in arm64.sh, and then its package
#
# SHOAL_PROGRAMS and SHOAL_ARM64_PROGRAMS name binaries other than those of `make portable`. Kernels, disks and the logs of the consoles
# stay in VM_TOOLS, which is vm-tools in the target directory by default.
set -euo pipefail
here=$(dirname "$(realpath "$0")") repository=$(realpath "$(dirname "$0")/../..")
cd "$repository"
built=$(realpath -m "${CARGO_TARGET_DIR:-target}")
PATH=$PATH:/usr/sbin:$built/servers/usr/bin:${XDG_CACHE_HOME:-$HOME/.cache}/shoal-clients/helm/bin
tools=${VM_TOOLS:-$built/vm-tools}
logs=$tools/logs
source "$here/machine.sh"
source "$here/guest.sh"

all=(5.10 6.1 6.12 selinux kubernetes arm64)
declare -A suites=([5.10]=bullseye [6.1]=bookworm [6.12]=trixie)
[ $# -gt 0 ] || set -- "${all[@]}"
for machine; do [[ " ${all[*]} " = *" $machine "* ]] || { echo "no machine $machine; there are: ${all[*]}" >&2; exit 2; }; done
tests/setup.sh vm
tests/setup.sh helm
[ -n "${SHOAL_PROGRAMS:-}" ] || make portable
programs=$(realpath "${SHOAL_PROGRAMS:-$built/x86_64-unknown-linux-gnu/release}")
fast_package=(--quiet --fast --compress-type=gz)
umask 022
mkdir -p "$logs"
work=$(mktemp -d "$tools/work.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT

# layer NAME FILE=SIZE...: busybox, and random files with their sums.
layer() (
  mkdir -p "$work/$1"/{bin,etc}; cd "$work/$1"
  cp /bin/busybox bin/; md5sum bin/busybox >busybox.sum; echo text >etc/text
  for name in sh sleep true cat stat md5sum; do ln -s busybox bin/$name; done
  for pair in "${@:2}"; do head -c "${pair#*=}" /dev/urandom >"${pair%=*}"; md5sum "${pair%=*}" >"${pair%=*}.sum"; done
  tar -c . | gzip -1 >"../$1.tar.gz"
)

# with_registry FUNCTION: runs it in $work, in namespaces of its own, beside the registry whose files the guests get.
with_registry() (
  cd "$work"
  export -f "$1" await; export registry programs repository
  unshare --net --pid --fork --mount-proc bash -ec '
    ip link set lo up
    REGISTRY_STORAGE_FILESYSTEM_ROOTDIRECTORY=$PWD/lab/registry docker-registry serve lab/registry.yml 2>registry.log &
    await curl -f --noproxy "*" "$registry/v2/"
    "$0"' "$1"
)

push_images() {
  for name in app small; do skopeo --insecure-policy copy --quiet --dest-tls-verify=false "tarball:$name.tar.gz" "docker://$registry/$name:1"; done
  "$programs/nydusify" convert --source "$registry/app:1" --target "$registry/app:1-nydus"
}

# Publishes the folder `release`, and converts both architectures of its image.
publish_release() {
  "$repository/systemd/package/publish.sh" release "$registry"
  version=$("$programs/nydus-p2p" --version | sed 's/.* //')
  helm template --plain-http "oci://$registry/charts/shoal" --version "$version" | grep -F "$registry/shoal:$version@sha256:" >/dev/null
  "$programs/nydusify" convert --all-platforms --source "$registry/shoal:$version" --target "$registry/shoal:nydus"
}

# The guests have the directory `lab` at /lab.
lab_disk() { label usr_t "$work/lab"; disk "$work/lab" "$work/lab.img" 1G; }

# The guests' scripts, the registry's files, the package, and its next release.
lab_files() {
  local name commit revision
  mkdir "$work"/{lab,programs}
  for name in containerd-nydus-grpc nydus-image nydus-overlayfs nydus-p2p nydusctl nydusd nydusify shoal-node; do
    strip "$programs/$name" -o "$work/programs/$name"
  done
  commit=$("$programs/nydusd" --version | grep -oE '[0-9a-f]{40}' | cut -c-16)
  for revision in 1 2; do
    systemd/package/deb.sh "$work/programs" "$work/lab" "${fast_package[@]}" --deb-revision=$revision
    LC_ALL=C sed -i "s/$commit/feedfacefeedface/g" "$work/programs/nydusd"
  done
  cp "$here"/{guest,debian}.sh "$work/lab/"
  echo "{version: 0.1, log: {level: error, accesslog: {disabled: true}}, http: {addr: '$registry'},
    storage: {filesystem: {rootdirectory: /lab/registry}}}" >"$work/lab/registry.yml"
  layer app a=32M b=32M c=96M; layer small a=20000001
  with_registry push_images
}

play_debian() {
  local version=${1/selinux/6.12} parameters=() step
  debian_root
  kernel "$version" "${suites[$version]}" amd64 linux-image-amd64
  cp --sparse=always "$tools/debian-amd64.img" "$work/root.img"
  if [ "$1" = selinux ]; then
    boot "$version" prepare security=selinux enforcing=0
    parameters=(security=selinux enforcing=1)
  fi
  for step in install cut retire; do boot "$version" "$step" "${parameters[@]}"; done
}

play_kubernetes() {
  debian_root
  kernel 6.12 trixie amd64 linux-image-amd64
  cp --sparse=always "$tools/debian-amd64.img" "$work/root.img"
  source "$here/kubernetes.sh"
  trap 'leave $?' EXIT
  join_lab
  life_of_a_node
}

play_arm64() {
  local root=$work/arm64 folder
  [ -n "${SHOAL_ARM64_PROGRAMS:-}" ] || make portable ARCHITECTURES=arm64
  kernel arm64 trixie arm64 linux-image-arm64-16k
  folder=$(GZIP_LEVEL=1 NATIVE=$programs systemd/package/release.sh \
    "$programs:${SHOAL_ARM64_PROGRAMS:-$built/aarch64-unknown-linux-gnu/release}" "$work" "${fast_package[@]}")
  mv "$folder" "$work/release"
  with_registry publish_release
  cp "$work"/release/*_arm64.deb "$work/lab/"
  lab_disk

  skopeo --insecure-policy --override-arch arm64 copy --quiet "oci-archive:$(echo "$work"/release/*-image-*.tar)" "dir:$work/image"
  mkdir -p "$root"/{dev,proc,sys,run,lab,usr/lib/modules}
  tar -C "$root" -xf "$work/image/$(jq -r '.layers[0].digest[7:]' "$work/image/manifest.json")"
  unpack bookworm arm64 "$root" busybox-static docker-registry
  install -D "$here/arm64.sh" "$root/sbin/init"
  disk "$root" "$work/root.img" 4G
  boot arm64 read

  arm64_root
  cp --sparse=always "$tools/debian-arm64.img" "$work/root.img"
  boot arm64 arm64
}

lab_files
lab_disk
failed=0
for machine; do
  start=$SECONDS
  rm -f "$work/spare.img"; truncate -s 4G "$work/spare.img"
  # Not as a condition, in which bash would ignore failed commands.
  set +e
  (set -e; case $machine in arm64 | kubernetes) "play_$machine" ;; *) play_debian "$machine" ;; esac)
  status=$?
  set -e
  [ $status = 0 ] || failed=1
  echo "machine $machine: $([ $status = 0 ] && echo green || echo FAILED), $((SECONDS - start)) s"
done
exit $failed
