#!/usr/bin/env bash
# stage.sh PROGRAMS PREFIX DIR: collects a package's files in DIR. DIR/etc is for /etc/nydus, the rest for PREFIX.
set -euo pipefail
umask 022
programs=$(realpath "$1") prefix=$2 stage=$(realpath -m "$3")
source "$(dirname "$0")/programs.sh"
native=$(runnable "$programs")
cd "$(dirname "$0")/../.."

for program in containerd-nydus-grpc nydusd nydusctl nydusify nydus-image nydus-p2p shoal-node; do
  install -D -t "$stage/bin" "$programs/$program"
  "$native/$program" --generate-manual "$stage/share"
done
install -t "$stage/bin" "$programs/nydus-overlayfs"
install -m 644 -t "$stage/share/man/man1" systemd/package/nydus-overlayfs.1
gzip -9n "$stage"/share/man/man1/*.1

install -D -t "$stage/lib/shoal" systemd/package/{lifecycle,check-upgrade}
install -D -m 644 -t "$stage/lib/systemd/system" systemd/*.{service,socket,slice}
install -D -m 644 -t "$stage/lib/tmpfiles.d" systemd/nydus.conf
sed -i "s|/usr/local|$prefix|g" "$stage"/lib/systemd/system/* "$stage/lib/shoal/lifecycle"
# reapplies UNIT Pre|Post TARGET: in files of the package, so that they also go when an earlier release replaces this one.
reapplies() {
  local file=$stage/lib/systemd/system/$1.service.d/zz-shoal.conf
  [ -e "$file" ] || install -D -m 644 systemd/reapply.conf "$file"
  echo "ExecStart$2=-$prefix/bin/shoal-node reapply $3" >>"$file"
}
ranchers=(k3s{,-agent} rke2-{server,agent})
for service in containerd kubelet; do
  for unit in $service k0s{worker,controller} "${ranchers[@]}"; do reapplies "$unit" Pre $service; done
done
for unit in "${ranchers[@]}"; do reapplies "$unit" Post generated; done
# Shoal's hosts.toml for Docker Hub repeats the mirrors of daemon.json.
reapplies docker Post docker
echo "ExecReload=-$prefix/bin/shoal-node reapply docker" >>"$stage/lib/systemd/system/docker.service.d/zz-shoal.conf"

install -D -m 644 -t "$stage/etc" config/{config,nydus-p2p}.toml
# The template may come to hold a credential.
install -m 600 config/nydusd-config.json "$stage/etc/config.json"
# Minimal systems drop share/doc, and the setup needs the samples.
install -D -m 644 -t "$stage/share/shoal" config/*.{toml,json}
for page in ./*.md LICENSE $(find docs -type f) config/*.* config/kubernetes/{alerts.yaml,dashboard.json} systemd/README.md; do
  install -D -m 644 "$page" "$stage/share/doc/shoal/$page"
done
