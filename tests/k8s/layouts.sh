# The scenes of run.sh for nodes of other kinds. lab/layout.sh has their imitations.

has_containers() { same "$2" "$(containers_of "$1")"; }
is_healthy() { kubectl -n shoal exec "$(installer_on "$1")" -- shoal-node pod doctor; }

# serves_private_pods: installs, and runs a private lazy pod on each node before and after its reboot.
serves_private_pods() {
  local before node
  app old:1 1; deploy old "$registry/old:1" "$idle"
  before=$(containers_of old)
  chart
  for node in "${nodes[@]}"; do await says 'the node is set up' installer_log "$node"; done
  await has_containers old "$before"
  PASSWORD=secret page guides/registries 'On Kubernetes' 1
  lazy first 4 "$private"; lazy second 4 "$private"; app plain:1 4
  for node in "${nodes[@]}"; do
    pod "first-$node" "$node" "$private/first:1-nydus" 'imagePullSecrets: [{name: pull}]'; started "first-$node"
    lab reboot "$node"
  done
  for node in "${nodes[@]}"; do
    await intact "first-$node"
    await says 'the node is set up' installer_log "$node"
    # The settings were back in time.
    lacks restarting installer_log "$node"
    once "$node" "$private/second:1-nydus" 'imagePullSecrets: [{name: pull}]'
    await is_healthy "$node"
    before=$(metric "$node" served_bytes_total)
    once "$node" "$registry/plain:1"
    [ "$(metric "$node" served_bytes_total)" -ge $((before + (4 << 20))) ]
  done
  rolled_out
}

works_without_shoal() { local node; cleaned; for node in "${nodes[@]}"; do once "$node" "$registry/plain:1"; done; }

# The node goes on starting pods, also beside a process that only has kubelet's name.
refuses_a_wrong_socket() {
  on n1 'cp /usr/bin/sleep /var/tmp/kubelet; systemd-run -u stray /var/tmp/kubelet 9999'
  helm upgrade shoal config/kubernetes -n shoal --reset-then-reuse-values --set containerd.socket=/run/other.sock >/dev/null
  await says 'left as it is.*containerd.socket' installer_log n1
  once n1 "$registry/plain:1"
  chart
  await is_healthy n1
}

# A boot writes the files of containerd and kubelet anew, also in the middle of a retirement.
scene_regenerated() {
  serves_private_pods
  refuses_a_wrong_socket
  helm uninstall shoal -n shoal --timeout 10m
  lab reboot n1
  works_without_shoal
}

scene_regenerated_mirror() {
  local node
  chart --set snapshotter.enabled=false
  app mirrored:1 4; app plain:1 4
  for node in "${nodes[@]}"; do
    lab reboot "$node"
    await metric "$node" served_bytes_total
    once "$node" "$registry/mirrored:1"
    [ "$(metric "$node" served_bytes_total)" -ge $((4 << 20)) ]
    await says 'the node is set up' installer_log "$node"
    lacks restarting installer_log "$node"
  done
  helm uninstall shoal -n shoal --timeout 10m
  works_without_shoal
}

scene_kind() {
  serves_private_pods
  on n1 'systemctl set-environment HTTPS_PROXY=socks5://127.0.0.1:9; systemctl restart containerd; systemctl unset-environment HTTPS_PROXY'
  fails 'PROBLEM .*proxy is no HTTP proxy' on n1 'shoal-node doctor'
  # As when another installer takes CRI's section away, and leaves the plugin.
  on n1 'cd /etc/containerd; cp config.toml /run/
    awk "/^ *\[/ { is_cri = /\.cri/ } !(is_cri && /snapshotter = .nydus|disable_snapshot_annotations/)" /run/config.toml >config.toml
    cmp -s config.toml /run/config.toml && exit 1
    systemctl restart containerd'
  await is_healthy n1
  on n1 'cp /run/config.toml /etc/containerd/'
  on n1 'shoal-node retire; shoal-node retire --cancel; systemctl restart containerd'
  lacks 'snapshotter = .nydus' on n1 'cat /etc/containerd/config.toml'
  helm uninstall shoal -n shoal --timeout 10m
  works_without_shoal
}

# kubelet has no file. A later change of its unit takes effect, although Shoal's drop-in repeats the command.
scene_flags_only() {
  serves_private_pods
  edit_kubelet_unit n1 's|--node-labels|--max-pods=98 &|'
  await says 'max-pods=98 .*pool=one .*image-service-endpoint' on n1 'pgrep -ax kubelet'
  edit_kubelet_unit n1 's|--max-pods=98 ||'
  helm uninstall shoal -n shoal --timeout 10m
  works_without_shoal
}

scene_one_unit() {
  await says containerd.service on n3 'cat /proc/$(pgrep -x kubelet)/cgroup'
  serves_private_pods
  says 'image-service-endpoint.* --max-pods=99 --node-labels' on n3 'pgrep -ax kubelet'
  # Each has containerd's program print its settings, which the others must not take for a second daemon.
  on n3 'seq 6 | xargs -P6 -I{} shoal-node doctor'
  helm uninstall shoal -n shoal --timeout 10m
  works_without_shoal
}

# Under Shoal a distribution changes a setting of CRI, and then becomes a release with containerd 2.4 and drop-ins.
scene_one_unit_upgrade() {
  local node name restart='systemctl restart "k3s*" "rke2*" "k0s*"'
  chart
  # The nodes do not return to their first state.
  rm "$K8S_STATE/prepared"
  lazy changed 4; lazy upgraded 4; app plain:1 4; lab push pause:2 "$K8S_STATE/images/pause" -- /pause
  on_all "sed -i s/pause:1/pause:2/ /etc/generator/config.toml; $restart"
  for node in "${nodes[@]}"; do
    once "$node" "$registry/changed:1-nydus"
    says pause:2 on "$node" 'ctr -a "$(find /run/k?s -maxdepth 2 -name containerd.sock)" -n k8s.io images ls -q'
    for name in containerd containerd-shim-runc-v2; do
      on "$node" "cd /usr/local/bin; cat >new; chmod 755 new; mv new $name" <"$K8S_TOOLS/roots/2.4/usr/bin/$name"
    done
    on "$node" "rm -f /etc/generator/early; $restart"
    once "$node" "$registry/upgraded:1-nydus"
    await is_healthy "$node"
  done
  helm uninstall shoal -n shoal --timeout 10m
  await is_clean
  lacks 'shoal|\.tmpl' node_files
  for node in "${nodes[@]}"; do once "$node" "$registry/plain:1"; done
}

# Nodes boot with a snapshotter that cannot start: n1 has lost its program, and the others have a broken file.
scene_fallback() {
  local node
  chart
  app plain:1 4; lazy later 4
  # No installer comes to the others.
  kubectl -n shoal patch daemonset shoal-node -p '{"spec": {"template": {"spec": {"nodeSelector": {"kubernetes.io/hostname": "n1"}}}}}'
  rolled_out
  on n1 'rm /usr/local/bin/containerd-nydus-grpc'
  for node in n2 n3; do on $node 'echo "broken =" >>/etc/nydus/config.toml'; done
  for node in "${nodes[@]}"; do lab reboot "$node"; done
  for node in n2 n3; do
    once $node "$registry/plain:1"
    on $node 'sed -i /^broken/d /etc/nydus/config.toml'
  done
  for node in "${nodes[@]}"; do
    await on "$node" '! systemctl is-active shoal-fallback && shoal-node doctor'
    once "$node" "$registry/later:1-nydus"
    once "$node" "$registry/plain:1"
  done
  kubectl -n shoal patch daemonset shoal-node -p '{"spec": {"template": {"spec": {"nodeSelector": {"kubernetes.io/hostname": null}}}}}'
  helm uninstall shoal -n shoal --timeout 10m
  works_without_shoal
}

# Others write the template of k3s under Shoal. Their settings take effect, and so do Shoal's.
scene_templates() {
  local etc=/var/lib/rancher/k3s/agent/etc
  local dump="containerd -c $etc/containerd/config.toml config dump"
  restarted_with() {
    on n1 "cd $etc/containerd; $2; systemctl restart k3s-agent"
    await on n1 '! systemctl is-active shoal-fallback && shoal-node doctor'
    says "$1" on n1 "$dump"
  }
  own() { echo "printf '{{ template \"base\" . }}\n[debug]\nlevel = \"$1\"\n' >config.toml.tmpl"; }
  chart; lazy later 4; app plain:1 4
  restarted_with "level = .warn" "$(own warn)"
  restarted_with "level = .error" "$(own error); rm ../kubelet.conf.d/zz-shoal.conf"
  restarted_with "/own.d/" "sed -i '1i imports = [\"$etc/own.d/*.toml\"]' config.toml.tmpl"
  restarted_with "snapshotter = .nydus" "$dump >config.toml.tmpl"
  once n1 "$registry/later:1-nydus"
  helm uninstall shoal -n shoal --timeout 10m
  await is_clean
  lacks nydus on n1 "$dump"
  on n1 "rm $etc/containerd/config.toml.tmpl; systemctl restart k3s-agent"
  works_without_shoal
}

# k3s is installed anew, and the snapshotter's root, which is elsewhere here, still has the snapshots of the old one.
scene_wiped() {
  local sum
  app old:1 1; sum=$(<layer/sum); app plain:1 1; lazy later 1
  once n1 "$registry/old:1"
  chart --set snapshotter.config.root=/var/lib/containerd/io.containerd.snapshotter.v1.nydus
  on n1 'cd /etc/systemd/system; mkdir k3s-agent.service.d
    printf "[Service]\nExecStartPre=-/bin/sh -c \"rm -r $PWD/k3s-agent.service.d && rm -r /var/lib/rancher/k3s/agent\"\n" >k3s-agent.service.d/a.conf'
  lab crash n1
  await on n1 '! systemctl is-active shoal-fallback && shoal-node doctor'
  lacks 'shoal-node:' on n1 'journalctl -o cat -u shoal-fallback'
  once n1 "$registry/plain:1"; once n1 "$registry/later:1-nydus"
  pod old n1 "$registry/old:1"; started old
  same "$sum" "$(kubectl exec old -- md5sum data)"
  on n1 'systemd-run --quiet --unit other-containerd --service-type=notify containerd'
  fails 'cannot serve two' on n1 'shoal-node install --containerd /run/containerd/containerd.sock'
  on n1 'systemctl stop other-containerd'
  helm uninstall shoal -n shoal --timeout 10m
  works_without_shoal
}

# The installer refuses such a node, and its advice works.
scene_read_only() {
  uninstalled
  on n2 'for path in /usr/local /etc; do mount --bind $path $path; mount -o remount,bind,ro $path; done'
  page start/kubernetes Install 2
  await says 'left as it is: /usr/local/bin is read-only.*snapshotter.enabled=false' installer_log n2
  on n2 'test ! -e /var/lib/shoal-chart -a ! -e /var/lib/shoal-node'
  uninstalled
  chart --set snapshotter.enabled=false,containerd.configure=false
  on n2 "curl -fsSI -o /dev/null -H 'Accept: application/vnd.oci.image.manifest.v1+json' '127.0.0.1:4001/v2/busybox/manifests/1?ns=$registry'"
  says 'MIRROR|mirror' kubectl -n shoal exec "$(installer_on n2)" -- nydusctl cache ls
  uninstalled
  on n2 'umount --lazy /usr/local /etc'
}

# follow_diff TEXT: makes the changes of the diff in this text in the template of MicroK8s, and restarts containerd.
follow_diff() {
  on n1 'cd /var/snap/microk8s/1/args; cat containerd.toml' >generated.toml
  sed -n '/^--- /,/^MicroK8s/p' <<<"$1" | sed '/^MicroK8s/,$d' | patch --quiet generated.toml
  on n1 'cat >/var/snap/microk8s/1/args/containerd-template.toml; systemctl restart "snap.microk8s.*"' <generated.toml
}
helm_test() { helm test shoal -n shoal --logs; }

# On MicroK8s the operator edits the files. `helm test` fails until that is done, and says how.
scene_by_hand() {
  local args=/var/snap/microk8s/1/args advice
  # The node does not return to its first state.
  rm "$K8S_STATE/prepared"
  app old:1 1; once n1 "$registry/old:1"
  helm install shoal config/kubernetes -n shoal --create-namespace --set "image=$registry/shoal:1,hookTimeout=20" >/dev/null
  await says containerd-template.toml installer_log n1
  fails 'not ready on: n1; .kubectl -n shoal logs' helm_test
  advice=$(installer_log n1)
  follow_diff "$advice"
  kubectl -n shoal delete "$(installer_on n1)"
  await says "add the line --image-service-endpoint=.* to $args/kubelet" installer_log n1
  fails 'not ready on: n1; .*--tail=-1' helm_test
  advice=$(installer_log n1)
  on n1 "echo $(grep -m1 -oP -- '--image-service-endpoint=\S+' <<<"$advice") >>$args/kubelet; systemctl restart '*kubelite*'"
  rolled_out
  await helm_test

  PASSWORD=secret page guides/registries 'On Kubernetes' 1
  lazy first 4 "$private"; once n1 "$private/first:1-nydus" 'imagePullSecrets: [{name: pull}]'
  once n1 "$registry/old:1"
  # kubelet would not start without the snapshotter.
  helm upgrade shoal config/kubernetes -n shoal --reset-then-reuse-values --set state=absent >/dev/null
  await says "remove its flag --image-service-endpoint from $args/kubelet" installer_log n1
}
