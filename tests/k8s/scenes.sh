# The scenes of run.sh. Each runs in the lab's work directory, and fails with its first failed command.

# Nodes with running pods, whose images are in no registry and have lost their layers; and a lazy pod that comes too early.
scene_install() {
  local before tag
  uninstalled
  app old:1 1; deploy old "$registry/old:1" "$idle"
  lab push pause:1 "$K8S_STATE/images/pause" -- /pause
  unpublish old 1; unpublish pause 1
  lazy early 1; pod early n1 "$registry/early:1-nydus"
  await says 'ErrImagePull|BackOff|Error' kubectl get pod early
  before=$(containers_of old)

  page start/kubernetes Install 2
  registry=$private PASSWORD=secret page start/kubernetes Install 3
  page start/kubernetes Install 4
  same "$before" "$(containers_of old)"
  lacks '^(active|activating)' on_all 'systemctl show --value -p ActiveState nydus-p2p'
  once n2 "$registry/old:1"
  started early; intact early; kubectl delete pod early

  helm test shoal -n shoal --logs
  has_one_copy

  # The reader's own Deployment, whose pull secret the start page does not touch.
  app app:0 1; app app:1 16; app app:2 64
  for tag in 0 1 2; do nydusify copy --source "$registry/app:$tag" --target "$private/app:$tag"; done
  PASSWORD=secret page guides/registries 'On Kubernetes' 1
  page guides/registries 'On Kubernetes' 2 >/dev/null; rolled_out; await is_one_cluster
  deploy app "$private/app:0" "$idle" 'imagePullSecrets: [{name: pull}]'
  await says 'peers [0-9.]+ [KM]iB' is_shared_by_the_start_page
  registry=$private page start/kubernetes 'See it start lazily' 1 >/dev/null
  # The registry of Shoal's image has no login.
  await says "waiting .*$private/app:2 .*anyone can read the index repository" page start/kubernetes 'See it start lazily' 2
  helm upgrade shoal config/kubernetes -n shoal --reset-then-reuse-values --set "indexer.repository=$private/platform/shoal-indexes" >/dev/null
  rolled_out
  await says "indexed .*$private/app:2" page start/kubernetes 'See it start lazily' 2
  await has_index_key
  before=$(egress app 5001)
  registry=$private page start/kubernetes 'See it start lazily' 3
  kubectl rollout status --timeout=300s deployment/app
  [ $(($(egress app 5001) - before)) -lt $((16 << 20)) ] || fail "the image was not loaded lazily: $(egress app 5001) bytes"
  page start/kubernetes 'See your image shared' 1
  says 'loads lazily' on n1 "shoal-node doctor $private/app:2"
  NODE=n2 page operate/troubleshooting 'On Kubernetes' 1 >/dev/null
  intact deployment/app; kubectl delete deployment app
  kubectl -n shoal delete secret indexer
  altered
}
is_shared_by_the_start_page() {
  registry=$private page start/kubernetes 'See your image shared' 2
  kubectl rollout status --timeout=300s deployment/app
  page start/kubernetes 'See your image shared' 1
}

# With only `image` set, three nodes pull a private, ordinary image at once.
scene_default_sharing() {
  local name=own$RANDOM size node
  uninstalled
  nydusify copy --source "$registry/shoal:1" --target "$private/shoal:1"
  # The nodes may read Shoal's own image, as by a cloud's identity, and nothing else.
  sed "s|$private|&/shoal|" config.json >node.json
  for node in "${nodes[@]}"; do on "$node" 'cat >/var/lib/kubelet/config.json; systemctl restart kubelet' <node.json; done
  trap 'on_all "rm /var/lib/kubelet/config.json"' EXIT
  says "Nodes share images of.*$private" helm install shoal config/kubernetes -n shoal --create-namespace --set "image=$private/shoal:1"
  rolled_out; await is_one_cluster
  app $name:1 64; nydusify copy --source "$registry/$name:1" --target "$private/$name:1"
  size=$(manifest $name 1 | jq -e '[.config.size, .layers[].size] | add')
  PASSWORD=secret page guides/registries 'On Kubernetes' 1
  deploy $name "$private/$name:1" "$idle" 'imagePullSecrets: [{name: pull}]'
  echo "the registry sent $(egress $name 5001) bytes of an image of $size"
  [ "$(egress $name 5001)" -ge $((64 << 20)) ]
  [ "$(egress $name 5001)" -le $((size * 110 / 100)) ]
  intact deployment/$name
  kubectl run stranger --image "$private/$name:1" --image-pull-policy Always
  await says 'ErrImagePull|BackOff' kubectl get pod stranger

  once n2 "$registry/$name:1"
  await says "images of .*$registry.* are not shared .*value .registries" kubectl -n shoal exec daemonset/shoal-mirror -- nydusctl top
  says "note +sharing +images of .*$registry" is_healthy n2
  uninstalled
  says 'Ordinary images are not shared' helm install shoal config/kubernetes -n shoal --set "image=$registry/shoal:1,mirror.plainImages=false"
  rolled_out
  lacks 127.0.0.1:4001 on n1 'find /etc/containerd -type f -exec cat {} +'
  await says "ordinary images of .*$registry" is_healthy n1
  uninstalled
}

mirror_on() { kubectl -n shoal get pods -l app.kubernetes.io/component=mirror --field-selector "spec.nodeName=$1" -o name; }

# take NODE PORT: listens for a moment, as an unprivileged user.
take() { on "$1" "setpriv --reuid=65534 /usr/bin/python3 -c 'import socket; socket.create_server((\"127.0.0.1\", $2), reuse_port=True)'"; }
stop_mirrors() { kubectl -n shoal delete daemonset shoal-mirror --cascade=foreground; }

# Pulls pass a mirror by that is away, and outlast one that is replaced or hangs.
scene_mirror_trouble() {
  local name=trouble$RANDOM tag began pid
  chart --set imagePullPolicy=Always
  for tag in 1 2 3; do app $name:$tag 48; done
  pod replaced n1 "$registry/$name:1" 'restartPolicy: Never'
  kubectl -n shoal delete "$(mirror_on n1)" "$(installer_on n1)"
  started replaced; intact replaced
  rolled_out; await is_one_cluster

  pid=$(on n1 'pidof nydus-p2p'); began=$SECONDS
  on n1 "kill -STOP $pid"
  pod hung n1 "$registry/$name:2" 'restartPolicy: Never'
  await on n1 "test ! -e /proc/$pid"
  echo "the hung mirror was ended after $((SECONDS - began)) s"
  [ $((SECONDS - began)) -le 45 ]
  started hung; intact hung
  echo "its pod ran after $((SECONDS - began)) s"
  rolled_out

  stop_mirrors
  fails 'already in use' take n1 4001
  once n1 "$registry/$name:3" 'restartPolicy: Never'
  kubectl delete pod replaced hung
  altered
}

# Another program has the mirror's port, as kOps's etcd does.
scene_taken_port() {
  uninstalled
  on n1 'systemd-run --unit web python3 -m http.server --bind 127.0.0.1 4001'
  await on n1 'curl -fs 127.0.0.1:4001'
  helm install shoal config/kubernetes -n shoal --create-namespace --set "image=$registry/shoal:1" >/dev/null
  await says 'does not answer as the mirror.*mirror.firstPort' installer_log n1
  kubectl -n shoal rollout status --timeout=400s daemonset/shoal-node
  app taken:1 4; once n1 "$registry/taken:1"

  helm upgrade shoal config/kubernetes -n shoal --reset-then-reuse-values --set mirror.firstPort=4101 >/dev/null
  rolled_out
  app taken:2 4; once n1 "$registry/taken:2"
  lazy moved 4; once n1 "$registry/moved:1-nydus"
  [ "$(on n1 'curl -fsS 127.0.0.1:4102/metrics' | sed -n 's/^nydus_p2p_served_bytes_total //p')" -ge $((8 << 20)) ]
  says 'ok +sharing' is_healthy n1
  helm test shoal -n shoal --logs
  on n1 'systemctl stop web'
  uninstalled
}

# A node on which CRI cannot read hosts.toml gets the rest, and says why.
scene_unshared_node() {
  uninstalled
  on n1 'mv /etc/containerd/certs.d/docker.io/hosts.toml /run/'
  chart
  await says 'does not share ordinary images.*registry.mirrors' installer_log n1
  await says 'note +sharing +ordinary images of' is_healthy n1
  lazy alone 4; once n1 "$registry/alone:1-nydus"
  app plain:1 4; once n1 "$registry/plain:1"
  helm test shoal -n shoal --logs
  helm uninstall shoal -n shoal --timeout 10m
  on n1 'mv /run/hosts.toml /etc/containerd/certs.d/docker.io/'
  cleaned
}

scene_rollout() {
  local size pod jobs=() name=web$RANDOM
  installed; await is_one_cluster
  lazy $name 32
  size=$(manifest $name 1-nydus | grep -oE '"size": ?[0-9]+' | tr -dc '0-9\n' | awk '{ sum += $1 } END { print sum }')
  deploy web "$registry/$name:1-nydus" "$idle"
  for pod in $(pods_of web); do intact "$pod" & jobs+=($!); done
  for pod in "${jobs[@]}"; do wait "$pod"; done
  echo "the registry sent $(egress $name) bytes of an image of $size"
  [ "$(egress $name)" -ge $((32 << 20)) ]
  [ "$(egress $name)" -le $((size * 105 / 100)) ]
  kubectl delete deployment web
}

scene_private() {
  installed; lazy private 4 "$private"
  PASSWORD=secret page guides/registries 'On Kubernetes' 1
  once n1 "$private/private:1-nydus" 'imagePullSecrets: [{name: pull}]'
  says "Nodes share images of.*$private" page guides/registries 'On Kubernetes' 2
  rolled_out; await is_one_cluster
  once n2 "$private/private:1-nydus" 'imagePullSecrets: [{name: pull}]'
  [ "$(metric n2 served_bytes_total)" -ge $((4 << 20)) ]
}

scene_convert() {
  installed; app job:1 1
  nydusify copy --source "$registry/job:1" --target "$private/job:1"
  cp "$K8S_STATE/ca.crt" ca.crt
  APP=$private/job page guides/convert 'Convert in a Kubernetes Job' 1
  nydusify check --source "$private/job:1" --target "$private/job:1-nydus"
  kubectl delete job/convert secret/convert
}

mirror_state() { on_all 'cd /var/lib/shoal-mirror/data; head -c 32 identity | md5sum; md5sum blobs/id'; }

scene_pods() {
  local before
  readers
  state() { containers_of reader; pids containerd kubelet containerd-nydus-grpc nydusd; mirror_state; }
  before=$(state)
  kubectl -n shoal delete pods --all
  rolled_out; await is_one_cluster
  same "$before" "$(state)"
  [ "$(metric n1 disk_usage_bytes)" -gt 0 ]
}

runs_commit() { local node; for node in "${nodes[@]}"; do says "$1" on "$node" '/proc/$(pgrep -nx nydusd)/exe --version'; done; }

own_commit() { ../programs/nydusd --version | grep -oE '[0-9a-f]{40}' | cut -c-16; }
# Pushes shoal:2, which has a nydusd of another commit.
push_next_release() {
  rm -rf next; cp -al ../programs next
  LC_ALL=C sed -i "s/$(own_commit)/feedfacefeedface/g" next/nydusd
  GZIP_LEVEL=1 lab exec cp "$repository/systemd/package/image.sh" next dist "$registry/shoal:2"
}

scene_upgrade() {
  local before commit
  readers
  commit=$(own_commit)
  push_next_release
  state() { containers_of reader; pids containerd kubelet; mirror_state; kubectl -n shoal get secret shoal-mirror -o jsonpath='{.data}'; }
  before=$(state)
  page guides/upgrade 'On Kubernetes' 1; rolled_out
  await runs_commit feedfacefeedface
  same "$before" "$(state)"
  has_one_copy
  page guides/upgrade 'On Kubernetes' 2; rolled_out
  await runs_commit "$commit"
  intact deployment/reader
  same "$before" "$(state)"
}

# returns COMMAND: after lab.sh's reboot or crash of a node, its pods work again.
returns() {
  local pod identity
  readers
  pod=$(kubectl get pods -l app=reader --field-selector spec.nodeName=n2 -o name) identity=$(mirror_state)
  lab "$1" n2
  await intact "$pod"
  await is_one_cluster; rolled_out
  same "$identity" "$(mirror_state)"
  once n2 "$registry/reader:1-nydus"
}
scene_reboot() { returns reboot; }
scene_crash() { returns crash; }

installer_on() { kubectl -n shoal get pods -l app.kubernetes.io/component=node --field-selector "spec.nodeName=$1" -o name; }
installer_log() { kubectl -n shoal logs "$(installer_on "$1")"; }

scene_drift() {
  installed
  fails 'one release of Shoal: upgrade shoal' helm install second config/kubernetes -n default --set "image=$registry/shoal:1"
  on n2 'sed -i /imageServiceEndpoint/d /etc/kubernetes/kubelet.yaml'
  await says 'delete this pod.*kubelet.yaml' installer_log n2
  kubectl -n shoal wait --for=condition=Ready=false --timeout=300s "$(installer_on n2)"
  kubectl -n shoal delete "$(installer_on n2)"
  rolled_out
  on n2 'grep -q imageServiceEndpoint /etc/kubernetes/kubelet.yaml'
}

# Neither a value that is refused nor one with which the snapshotter fails takes a node out.
scene_wrong_values() {
  local before value
  readers; before=$(containers_of reader)
  app plain:1 1
  for value in daemon.recover_policy=bogus:'values are wrong.*recover_policy' metrics.address=192.0.2.1:9110:'earlier programs and configuration again'; do
    helm upgrade shoal config/kubernetes -n shoal --reset-then-reuse-values --set "maxUnavailable=100%,snapshotter.config.${value%:*}" >/dev/null
    await says "${value##*:}" installer_log n1
    once n1 "$registry/plain:1"
    helm rollback shoal -n shoal
    rolled_out
  done
  # n1's installer is killed while the wrong configuration is in place: its start is held back until then.
  on n1 'touch /run/held; mkdir /run/systemd/system/nydus-snapshotter.service.d; cd /run/systemd/system/nydus-snapshotter.service.d
    printf "[Service]\nExecStartPre=/bin/sh -c \"while test -e /run/held; do sleep 0.2; done\"\n" >held.conf'
  helm upgrade shoal config/kubernetes -n shoal --reset-then-reuse-values --set "maxUnavailable=100%,snapshotter.config.${value%:*}" >/dev/null
  await on n1 'grep -q 192.0.2.1 /etc/nydus/config.toml'
  on n1 'kill -KILL "$(pgrep -xf "shoal-node pod installer")"'
  kubectl -n shoal delete --force --grace-period=0 "$(installer_on n1)"
  helm rollback shoal -n shoal
  on n1 'rm -r /run/held /run/systemd/system/nydus-snapshotter.service.d'
  rolled_out
  same "$before" "$(containers_of reader)"
}

# A configuration that the mirror would reject replaces no mirror.
scene_refused_upgrade() {
  local before
  installed
  mirrors() { kubectl -n shoal get pods -l app.kubernetes.io/component=mirror -o jsonpath='{.items[*].metadata.uid}'; }
  before=$(mirrors)
  fails 'shoal-check' helm upgrade shoal config/kubernetes -n shoal --reset-then-reuse-values --set mirror.config.quotas=1
  says 'quotas' kubectl -n shoal logs job/shoal-check
  same "$before" "$(mirrors)"
  chart --set mirror.config.quota=5GiB
  lacks 'shoal-check' kubectl -n shoal get jobs,configmaps
  altered
}

# A file that containerd cannot read fails the installer of its node, and nothing else.
scene_broken() {
  local before
  uninstalled
  on n2 'mkdir -p /etc/containerd/conf.d; echo "not TOML" >/etc/containerd/conf.d/broken.toml
    sed -i "1a imports = [\"/etc/containerd/conf.d/*.toml\"]" /etc/containerd/config.toml'
  state() { on n2 'md5sum /etc/containerd/config.toml /etc/containerd/conf.d/*; systemctl show -p MainPID containerd.service'; }
  before=$(state)
  page start/kubernetes Install 2
  await says 'failed on the node' installer_log n2
  # The installer restarts after its failure, and its log is empty meanwhile.
  await says 'broken.toml|toml:' installer_log n2
  same "$before" "$(state)"
  app plain:1 1; once n2 "$registry/plain:1"
  on n2 'rm /etc/containerd/conf.d/broken.toml; rmdir /etc/containerd/conf.d; sed -i 2d /etc/containerd/config.toml'
  kubectl -n shoal delete "$(installer_on n2)"
  rolled_out
}

# The manual's values file, then values that it does not show.
scene_values() {
  local before
  readers; before=$(containers_of reader)
  kubectl label --overwrite node n1 topology.kubernetes.io/zone=east
  kubectl taint --overwrite node n1 startup-taint.cluster-autoscaler.kubernetes.io/shoal:NoSchedule other=kept:PreferNoSchedule
  cp "$K8S_STATE/ca.crt" ca.crt
  page reference/kubernetes Values 1
  rolled_out; await is_one_cluster
  same other "$(kubectl get node n1 -o jsonpath='{.spec.taints[*].key}')"
  kubectl taint node n1 other-
  says east on n1 'nydusctl swarm status'
  says '50.0 GiB' on n1 'nydusctl cache ls'

  kubectl -n shoal delete secret shoal-key --ignore-not-found
  page reference/kubernetes 'The cluster key' 1
  chart --set mirror.existingSecret=shoal-key,cache.directory=/mnt/fast,metrics.enabled=true
  lab exec cp curl -fsS -o /dev/null http://10.88.0.11:4002/metrics
  lab exec cp curl -fsS -o /dev/null http://10.88.0.11:9110/v1/metrics
  lazy moved 4; once n1 "$registry/moved:1-nydus"
  on n1 'test -s /mnt/fast/shoal-mirror/data/identity; ls /mnt/fast/shoal-nydusd | grep -c .'
  same "$before" "$(containers_of reader)"
  altered
}

# A changed password fails cold reads visibly, and the changed Secret heals them without a pull.
scene_rotation() {
  chart --set snapshotter.watchSecrets=true,metrics.enabled=true
  lazy rotated 16 "$private"
  PASSWORD=secret page guides/registries 'On Kubernetes' 1
  pod rotated n1 "$private/rotated:1-nydus" 'imagePullSecrets: [{name: pull}]'; started rotated
  lazy bystander 1; pod bystander n1 "$registry/bystander:1-nydus"; started bystander
  trap 'set_password secret' EXIT
  set_password changed
  fails 'Input/output error' kubectl exec rotated -- dd if=/data of=/dev/null
  PATIENCE=30 await says 'Warning +ImageReadFailed.*rotated.*denied' kubectl describe pod rotated
  await says 'node/n1.*rotated' page reference/kubernetes 'Failed reads' 1
  lacks ImageReadFailed kubectl describe pod bystander
  fails 'PROBLEM +nydusd +containers got' on n1 'shoal-node doctor'
  await says 'I/O errors \(denied' on n2 'curl -fsS 127.0.0.1:4002/status.json'
  await says 'nydusd_failed_reads_total.*(rotated.*denied|denied.*rotated)' on n1 'curl -fsS 127.0.0.1:9110/v1/metrics'
  PASSWORD=changed page guides/registries 'On Kubernetes' 1
  await intact rotated
  kubectl delete pod rotated bystander
}

# With default values, the pod of a rollout brings the changed password, also to the pods that were there before.
scene_new_secret() {
  local image=$private/renewed:1-nydus secret='imagePullSecrets: [{name: pull}]'
  chart
  lazy renewed 16 "$private"
  PASSWORD=secret page guides/registries 'On Kubernetes' 1
  pod before n1 "$image" "$secret"; started before
  trap 'set_password secret' EXIT
  set_password changed
  # One that may not pull and one with the old password start, but gain nothing.
  kubectl run never --image "$image" --image-pull-policy Never --overrides '{"spec":{"nodeName":"n1"}}' -- sleep 1000
  pod stale n1 "$image" "$secret"
  started never stale
  says ErrImageNeverPull kubectl describe pod never
  says 'Failed to pull image' kubectl describe pod stale
  fails 'Input/output error' kubectl exec stale -- dd if=/data of=/dev/null
  PASSWORD=changed page guides/registries 'On Kubernetes' 1
  pod after n1 "$image" "$secret"; started after
  intact after; intact before
  lacks 'Warning' kubectl get events --field-selector involvedObject.name=after,reason=Failed
  pod later n1 "$image" "$secret"; started later
  says 'already present' kubectl describe pod later
  kubectl delete pod before never stale after later --grace-period 1
}

# Every 5 s the private registry gets a new account, which ends 20 s after the provider has first issued it.
expire_passwords() {
  exec perl -e 'while (1) {
    my $now = int(time / 5);
    open my $file, ">", "$ARGV[0].new" or die $!;
    print $file "u$_:", crypt("p$_", q($2b$04$) . "." x 22), "\n" for $now - 3 .. $now + 1;
    close $file; rename "$ARGV[0].new", $ARGV[0] or die $!; sleep 1 }' "$K8S_STATE/htpasswd"
}
# add_providers NODE: gives kubelet a directory with a provider that fails, and one of an older API that issues those accounts.
add_providers() {
  local api=credentialprovider.kubelet.k8s.io/v1beta1 name
  on "$1" 'mkdir -p /opt/providers; cd /opt/providers; cat >cloud; chmod +x cloud; ln -sf /bin/false broken' <<EOF
#!/bin/sh
now=\$((\$(date +%s) / 5))
printf '{"kind": "CredentialProviderResponse", "apiVersion": "$api", "cacheKeyType": "Registry",
  "auth": {"$private": {"username": "u%s", "password": "p%s"}}}' \$now \$now
EOF
  for name in broken cloud; do
    on "$1" "cat >/opt/providers/$name.yaml" <<EOF
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers: [{name: $name, apiVersion: $api, matchImages: ["$private"], defaultCacheDuration: 5s}]
EOF
  done
  edit_kubelet_unit "$1" 's|^ExecStart.*|& --image-credential-provider-config /opt/providers --image-credential-provider-bin-dir=/opt/providers|'
}
edit_kubelet_unit() { on "$1" "sed -i '$2' /etc/systemd/system/kubelet.service; systemctl daemon-reload; systemctl restart kubelet"; }
renewals() { on n1 'journalctl -u nydus-snapshotter' | grep -c "pull credential replaced.*/$1:"; }

preheat_on() { kubectl -n shoal get pods -l app.kubernetes.io/component=preheat --field-selector "spec.nodeName=$1" -o name; }

# With default values, pods that were pulled with different passwords read cold data for five minutes, across a restart of the snapshotter.
scene_providers() {
  local name names=(first second third) clock
  # Backwards, so that nothing is read ahead.
  local script='for i in $(seq 99 -1 0); do dd if=/data of=/dev/null bs=4k count=1 skip=$((i * 256)) iflag=direct status=none || exit; sleep 3; done'
  uninstalled
  for name in "${names[@]}"; do lazy "$name" 100 "$private"; done
  add_providers n1
  chart
  expire_passwords & clock=$!
  trap "kill $clock; wait $clock || true; set_password secret" EXIT
  for name in "${names[@]}"; do
    idle=$script pod "$name" n1 "$private/$name:1-nydus" 'restartPolicy: Never'; started "$name"
    sleep 20
  done
  # For most of a password's life, so that pods need a new one meanwhile.
  on n1 'systemctl kill --kill-whom=main --signal=STOP nydus-snapshotter; sleep 15
    systemctl kill --kill-whom=main --signal=KILL nydus-snapshotter; systemctl restart nydus-snapshotter'
  for name in "${names[@]}"; do
    PATIENCE=600 await says 'Succeeded|Failed' kubectl get pod "$name" -o jsonpath='{.status.phase}'
    same Succeeded "$(kubectl get pod "$name" -o jsonpath='{.status.phase}')"
    echo "$name got $(renewals "$name") new passwords"
    [ "$(renewals "$name")" -ge 8 ]
  done
  says 'ok +credentials .*provider cloud' on n1 'shoal-node doctor'
  says 'ok +image .*first:1-nydus loads lazily' on n1 "shoal-node doctor $private/first:1-nydus"
  edit_kubelet_unit n1 's| --image-credential.*||'
  uninstalled
}

scene_provider_preheat() {
  local values clock
  uninstalled
  lazy lent 8 "$private"
  expire_passwords & clock=$!
  trap "kill $clock; wait $clock || true; set_password secret" EXIT
  # Only n1 has providers. The second time it has no snapshotter to run them.
  for values in snapshotter.enabled=true snapshotter.enabled=false; do
    add_providers n1
    chart --set "$values,registries[0].name=$private,preheat.everyNode[0]=$private/lent:1-nydus"
    await says 'on 1 of 1 nodes' kubectl -n shoal logs -c preheat-0 "$(preheat_on n1)"
    edit_kubelet_unit n1 's| --image-credential.*||'
    uninstalled
  done
}

reported_size() {
  kubectl get node n1 -o jsonpath='{range .status.images[*]}{.sizeBytes} {.names}{"\n"}{end}' | grep "/$1:1-nydus" | cut -d' ' -f1 | grep .
}

# kubelet's image collection credits an unread image with what it takes on the node.
scene_collection() {
  installed; lazy unread 64
  pod unread n1 "$registry/unread:1-nydus"; started unread
  await reported_size unread
  echo "kubelet counts $(reported_size unread) bytes for an unread image of 64 MiB"
  [ "$(reported_size unread)" -gt 0 ]
  [ "$(reported_size unread)" -lt $((16 << 20)) ]
  kubectl delete pod unread
}

pressure_is() { same "$1" "$(kubectl get node n2 -o jsonpath='{.status.conditions[?(@.type == "DiskPressure")].status}')"; }
# leave_free PERCENT [NODE]: fills a disk, by default that of n2.
leave_free() {
  on "${2:-n2}" "touch /filler; read -r size free < <(df -B1 --output=size,avail / | sed 1d)
    fallocate -l \$((\$(stat -c %s /filler) + free - size * $1 / 100)) /filler"
}
# Also takes what the caches give back. They do so within a second, and may have enough to end the shortage before kubelet looks.
fill_to_pressure() { leave_free 5 && pressure_is True; }

# The caches give way before kubelet evicts, and a node that another program has filled recovers.
scene_pressure() {
  installed; lazy large 300
  trap 'on n2 "rm -f /filler"' EXIT
  pod large n2 "$registry/large:1-nydus"; started large
  leave_free 24
  intact large
  pressure_is False
  same 'Running 0' "$(kubectl get pod large -o jsonpath='{.status.phase} {.status.containerStatuses[0].restartCount}')"
  on n2 'rm /filler'
  await fill_to_pressure
  on n2 'rm /filler'
  await pressure_is False
  kubectl delete deployments,pods --all
  rolled_out
  once n2 "$registry/large:1-nydus"
}

# The programs would make kubelet evict pods, so the installer waits.
scene_no_room() {
  uninstalled
  trap 'on n2 "rm -f /filler"' EXIT
  # The node gets Shoal's image while it has room for that.
  pod image n2 "$registry/shoal:1"
  await says "$registry/shoal:1" on n2 'ctr -n k8s.io images ls -q'
  kubectl delete pod image
  leave_free 17
  page start/kubernetes Install 2
  await says 'waiting for room: the programs need .* kubelet evicts pods below .*15%.* Free [0-9]' installer_log n2
  on n2 'test ! -e /usr/local/bin/nydusd'
  pressure_is False
  on n2 'rm /filler'
  rolled_out
  has_one_copy
}

# Running pods keep their files, new ones go to overlayfs, and the last one takes Shoal with it.
scene_uninstall() {
  local before
  readers; app plain:1 1; deploy plain "$registry/plain:1" "$idle"
  before=$(containers_of reader,plain)
  # As one that CRI has failed to load.
  on n2 "ctr -n k8s.io containers create --snapshotter nydus --label io.cri-containerd.kind=container $registry/plain:1 orphan sh"
  says reader:1-nydus page guides/remove 'Find the pods with lazy images' 1
  says 'reader-.*reader:1-nydus' page guides/remove 'Find the pods with lazy images' 2
  page guides/remove Uninstall 1
  await says 'such as those of the pod [a-z]+/' on n2 'journalctl -u shoal-retire'
  intact deployment/reader
  once n1 "$registry/plain:1"
  same "$before" "$(containers_of reader,plain)"
  kubectl delete deployment reader
  page guides/remove Uninstall 2
  await is_clean
  on n2 'ctr -n k8s.io containers delete orphan'
  kubectl rollout status --timeout=300s deployment/plain
  cleaned
  once n2 "$registry/plain:1"
}

# A retirement that waits for a pod goes on after a reboot and after a crash, which end that pod's containers.
scene_retire_reboot() {
  local node pod
  readers; app plain:1 1
  pod=$(kubectl get pods -l app=reader --field-selector spec.nodeName=n1 -o name)
  # A snapshot that ctr has marked as a root, and whose child containerd will collect.
  on n2 'snapshots="ctr snapshots --snapshotter nydus"; $snapshots prepare new; $snapshots commit kept new
    $snapshots prepare child kept; $snapshots label child containerd.io/gc.root='
  helm uninstall shoal -n shoal --timeout 10m
  for node in n2 n3; do
    await on $node 'run=$(systemctl show --value -p InvocationID shoal-retire)
      journalctl _SYSTEMD_INVOCATION_ID=$run | grep "containers on the snapshotter"'
  done
  lab reboot n2; lab crash n3
  for node in n2 n3; do
    await on $node 'test ! -e /usr/local/bin/shoal-node'
    once $node "$registry/plain:1"
  done
  intact "$pod"
  cleaned
}

running_hook() {
  kubectl -n shoal get pods -l app.kubernetes.io/component=uninstall --field-selector status.phase=Running \
    -o jsonpath='{.items[0].spec.nodeName} {.items[0].status.containerStatuses[0].containerID}'
}

# The snapshotter's root follows containerd's to another disk.
scene_data_disk() {
  uninstalled
  on n2 'systemctl stop containerd; mkdir -p /mnt; cp -a /var/lib/containerd /mnt/data
    sed -i "1a root = \"/mnt/data\"" /etc/containerd/config.toml; systemctl restart containerd kubelet'
  chart; lazy elsewhere 4; once n2 "$registry/elsewhere:1-nydus"
  chart --set cache.nydusdQuota=1GiB
  on n2 'ls /mnt/data/*.nydus/snapshots | grep -c .; test ! -e /var/lib/containerd/*.nydus/snapshots'
  says elsewhere on n2 'nydusctl cache ls'
  helm uninstall shoal -n shoal --timeout 10m
  await is_clean
  on n2 'sed -i 2d /etc/containerd/config.toml; systemctl restart containerd kubelet'
  cleaned
}

# The uninstall outlasts the container of its hook.
scene_lost_hook() {
  local helm hook
  installed
  # The installer waits for this lock, and the hook for the installer.
  on n2 'systemd-run --quiet --unit hold flock /run sleep infinity'
  trap 'on n2 "! systemctl is-active --quiet hold || systemctl stop hold"' EXIT
  helm uninstall shoal -n shoal --timeout 10m & helm=$!
  await says 'waiting for another shoal-node' kubectl -n shoal logs -l app.kubernetes.io/component=node --ignore-errors
  await running_hook; hook=$(running_hook)
  await on "${hook% *}" "ctr -n k8s.io tasks kill --signal KILL ${hook##*/}"
  on n2 'systemctl stop hold'
  wait $helm
  cleaned
}

# The uninstall fails and names the node, and succeeds once that is back.
scene_node_down() {
  chart --set hookTimeout=60
  trap 'on n2 "systemctl start kubelet"' EXIT
  on n2 'systemctl stop kubelet'
  await says NoExecute kubectl get node n2 -o 'jsonpath={.spec.taints}'
  fails shoal-uninstall helm uninstall shoal -n shoal
  says 'not ready on: .*n2' kubectl -n shoal logs job/shoal-uninstall
  on n2 'systemctl start kubelet'
  kubectl -n shoal rollout status --timeout=400s daemonset/shoal-node | tail -1
  uninstalled
}

# The registries stand in for file servers: their blobs have ETags.
scene_sources() {
  local name=files$RANDOM layer size node kind
  installed; says HF_ENDPOINT=http://shoal-sources.shoal.svc/hf/hub page reference/kubernetes 'Models and packages' 1
  app $name:1 16; nydusify copy --source "$registry/$name:1" --target "$private/$name:1"
  read -r layer size < <(manifest $name 1 | python3 -c 'import json, sys; print(*map(json.load(sys.stdin)["layers"][-1].get, ["digest", "size"]))')
  kubectl -n shoal create secret generic $name --from-literal password=secret
  chart --set-json "sources=[{\"name\": \"open\", \"kind\": \"files\", \"url\": \"https://$registry/v2/$name/blobs\"},
    {\"name\": \"lent\", \"kind\": \"files\", \"url\": \"https://$private/v2/$name/blobs\", \"lend\": {\"secret\": \"$name\", \"username\": \"user\"}}]" \
    --set-file "sources[0].ca=$K8S_STATE/ca.crt,sources[1].ca=$K8S_STATE/ca.crt"
  same Local "$(kubectl -n shoal get service shoal-sources -o jsonpath='{.spec.internalTrafficPolicy}')"
  await says '^4004$' kubectl -n shoal get endpointslices -l kubernetes.io/service-name=shoal-sources -o jsonpath='{.items[*].ports[*].port}'
  app client:1 1
  for node in "${nodes[@]}"; do
    pod $name "$node" "$registry/client:1"; started $name
    # kube-proxy learns of a new mirror a moment after the API server.
    await says 'shoal-sources.*DNAT' on "$node" 'iptables-save -t nat'
    for kind in open lent; do
      says "^${layer#*:} " kubectl exec $name -- sh -c "wget -qO- http://shoal-sources.shoal.svc/files/$kind/$layer | sha256sum"
      same "$size" "$(metric "$node" "sources_served_bytes_total{name=\"$kind\"}")"
    done
    kubectl delete pod $name
  done
  [ "$(egress $name)" -le $((size * 105 / 100)) ]
  says "https://$registry/v2/$name/blobs/sha256%3A${layer#*:} " on n1 'nydusctl cache ls'
  altered
}

# model_pod NAME NODE REPOSITORY [FIELDS]: the model is at /model. Python is the node's.
model_pod() {
  kubectl create -f - <<EOF
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec: {nodeName: $2, terminationGracePeriodSeconds: 0,
  containers: [{name: main, image: '$registry/loader:1', command: [sh, -c, '$idle'], securityContext: {runAsUser: 1000},
    volumeMounts: [{name: model, mountPath: /model}, {name: usr, mountPath: /usr, readOnly: true}]}],
  volumes: [{name: usr, hostPath: {path: /usr}}, {name: model, image: {reference: '127.0.0.1:4001/hf/hub/$3', pullPolicy: Always}}], ${4:-}}
EOF
}

scene_models() {
  local clients=${XDG_CACHE_HOME:-$HOME/.cache}/shoal-clients/current name=sentence-transformers/all-MiniLM-L6-v2 node size sent
  local image=sentence-transformers/all-minilm-l6-v2--5-9-10-12:main
  "$repository/tests/setup.sh" clients
  rm -rf model loader; mkdir -p model loader/site
  "$clients/bin/hf" download $name --local-dir model --include '*.json' --include model.safetensors >/dev/null || {
    echo "skipped: the real model of the scene models needs huggingface.co"
    "$clients/bin/python" -c 'import numpy, safetensors.numpy as s
s.save_file({"pooler.dense.bias": numpy.ones(384, "f"), "rest": numpy.random.rand(1 << 22)}, "model/model.safetensors")'
  }
  cp -r "$clients"/lib/*/site-packages/{numpy,numpy.libs,safetensors} loader/site; ln -s usr/{lib,lib64} loader/; chmod -R a+rX loader
  lab push loader:1 "$K8S_STATE/images/busybox" loader
  lab exec cp sh -c 'echo $$ >hub.pid; exec "$@"' - "$repository/tests/k8s/lab/hub.py" model 5002 >hub.log 2>hub.errors &
  trap 'kill "$(<hub.pid)"' EXIT
  chart --set 'sources[0].name=hub,sources[0].kind=huggingface,sources[0].url=http://10.88.0.1:5002,sources[0].weights={*.safetensors},trustPeerSums=true'

  for node in n1 n2; do
    model_pod model-$node $node $image; started model-$node
    says '^\(384,\)$' kubectl exec model-$node -- env PYTHONPATH=/site /usr/bin/python3 -c \
      'import safetensors.numpy as s; print(s.load_file("/model/model.safetensors")["pooler.dense.bias"].shape)'
    same "$(cd model; find * -type f | LC_ALL=C sort | xargs sha256sum)" \
      "$(kubectl exec model-$node -- sh -c 'cd /model; find * -type f | LC_ALL=C sort | xargs sha256sum')"
    fails 'Read-only file system' kubectl exec model-$node -- touch /model/new
  done
  size=$(stat -c %s model/model.safetensors)
  sent=$(awk '$1 == "model.safetensors" { sum += $2 } END { print sum }' hub.log)
  echo "the hub sent $sent bytes of weights of $size"
  [ "$sent" -ge "$size" ]
  [ "$sent" -le $((size * 105 / 100)) ]
  says "hf://$name@c{40}" on n2 'nydusctl cache ls'

  kubectl create secret docker-registry hub --docker-server=127.0.0.1:4001 --docker-username=token --docker-password=secret
  model_pod gated n3 org/gated:main 'imagePullSecrets: [{name: hub}]'; started gated
  says "$(sha256sum <model/model.safetensors | cut -c-64)" kubectl exec gated -- sha256sum /model/model.safetensors
  model_pod intruder n3 org/gated:main
  await says 'ErrImagePull|BackOff' kubectl get pod intruder
  kubectl delete pod model-n1 model-n2 gated intruder; kubectl delete secret hub
  altered
}

# An unchanged Deployment of an unconverted image.
scene_plain() {
  local name=plain$RANDOM pod pods
  # The next value implies it.
  chart --set mirror.plainImages=false
  page guides/unconverted 'Let the cluster index them' 1; rolled_out; await is_one_cluster
  on_all 'grep -rq 127.0.0.1:4001 /etc/containerd/certs.d'
  # A base of its own: the nodes may have discarded that of other scenes.
  app $name:0 64; rm -rf base; cp -a "$K8S_STATE/images/busybox" base; echo $name >base/name
  lab push $name:1 base layer
  once n1 "$registry/$name:1"
  await says "^2$" on n1 "journalctl -u nydus-snapshotter | grep -E 'layer indexed' |
    grep -cE '$(manifest $name 1 | grep -oE '[0-9a-f]{64}' | paste -sd'|')'"
  deploy plain "$registry/$name:1" "$idle"
  says "read lazily.*$name" on n2 'journalctl -u nydus-snapshotter'
  pods=$(pods_of plain | grep .)
  for pod in $pods; do intact "$pod"; done
  echo "the registry sent $(egress $name) bytes of an image of 64 MiB and busybox"
  [ "$(egress $name)" -le $((68 << 20)) ]
  rm -rf own; cp -al ../programs own; rm own/nydus-overlayfs; cat ../programs/nydus-overlayfs base/name >own/nydus-overlayfs
  GZIP_LEVEL=1 lab exec cp "$repository/systemd/package/image.sh" own dist "$registry/shoal:$name"
  pod own n1 "$registry/shoal:$name"
  await says "shoal:$name.*Shoal's own image" on n1 'journalctl -u nydus-snapshotter'
  kubectl delete pod own
  kubectl delete deployment plain
  altered
}

# A private, unconverted image is lazy on the first node, with a pull secret and one value.
scene_signed() {
  local name=signed$RANDOM node
  chart; app $name:1 32
  nydusify copy --source "$registry/$name:1" --target "$private/$name:1"
  page guides/unconverted 'Make a key, and give it to your nodes' 1; rolled_out
  nydusify index "$private/$name:1" --key index.key
  kubectl create secret docker-registry $name --from-file=.dockerconfigjson=config.json
  for node in n1 n2; do
    once $node "$private/$name:1" "imagePullSecrets: [{name: $name}]"
    says "read lazily.*$name.*its signed index" on $node 'journalctl -u nydus-snapshotter'
  done
  says 'loads lazily' on n1 "shoal-node doctor $private/$name:1"
  kubectl delete secret/$name
  altered
}

scene_preheat() {
  local name=warm$RANDOM tag
  app $name:1 32; app $name:2 16
  local values="preheat.everyNode[0]=$registry/$name:1,preheat.jobs[0].name=$registry/$name:2,metrics.dashboard=true"
  # The preheats begin while the mirrors are finding each other.
  uninstalled
  chart --set "$values"
  kubectl -n shoal rollout status daemonset/shoal-preheat --timeout=300s
  kubectl -n shoal wait --for=condition=complete --timeout=300s job -l app.kubernetes.io/component=preheat-job
  # That Job may have preceded a node's mirror. The Job of the next revision completes it.
  chart --set "$values"
  await says 'on 3 of 3 nodes' kubectl -n shoal logs -l app.kubernetes.io/component=preheat-job
  for tag in 1 2; do await says " 3 +0 +100 %.*$name:$tag" on n2 'nydusctl top'; done
  echo "the registry sent $(egress $name) bytes of two images of 48 MiB and busybox"
  [ "$(egress $name)" -le $((54 << 20)) ]
  says '"uid"' kubectl -n shoal get configmap -l grafana_dashboard -o 'jsonpath={.items[0].data.shoal\.json}'
  altered
}

scene_mirror_only() {
  local before name=shared$RANDOM
  uninstalled; before=$(pids containerd kubelet)
  on_all 'rm -f /var/lib/shoal-mirror/data/hosts.json'
  page reference/kubernetes 'Only the mirror' 1
  rolled_out; await is_one_cluster
  # Without a snapshotter, the installer hands over containerd's hosts, of which the mirror itself is one.
  await on n1 'grep -q 127.0.0.1:4001 /var/lib/shoal-mirror/data/hosts.json'
  app $name:1 32; deploy shared "$registry/$name:1" "$idle"
  echo "the registry sent $(egress $name) bytes of a plain image of 32 MiB and busybox"
  [ "$(egress $name)" -le $((36 << 20)) ]
  helm test shoal -n shoal --logs
  stop_mirrors
  fails 'already in use' take n1 4001
  uninstalled
  take n1 4001
  same "$before" "$(pids containerd kubelet)"
}

cpu_request() { kubectl -n shoal get daemonset shoal-mirror -o 'jsonpath={.spec.template.spec.containers[0].resources.requests.cpu}'; }

# An upgrade asks a node for no more CPU than the earlier default, unless it is told to.
scene_cpu_request() {
  local default
  chart; default=$(cpu_request)
  [ "$default" != 50m ]
  chart --set mirror.resources.requests.cpu=50m
  chart; same 50m "$(cpu_request)"
  chart --set mirror.keepCpuRequest=false; same "$default" "$(cpu_request)"
  chart; same "$default" "$(cpu_request)"
}

# advice NODE NUMBER: prints that diff of the installer's log.
advice() { installer_log "$1" | sed -n '/^--- /,/^make these changes/p' | awk -v wanted="$2" '/^--- / { number++ } number == wanted'; }

scene_untouched_containerd() {
  local before round
  uninstalled
  state() { on_all 'find /etc/containerd -type f | sort | xargs md5sum; systemctl show -p MainPID containerd.service'; }
  before=$(state)
  chart --set containerd.configure=false
  says proxy_plugins installer_log n1
  same "$before" "$(state)"
  # The operator applies the changes, on a node that has its images only in overlayfs.
  app local:1 1; once n1 "$registry/local:1"; unpublish local 1
  on n1 'cp /etc/containerd/config.toml /root/before.toml'
  for round in 1 2; do
    await says . advice n1 $round
    advice n1 $round | lab exec n1 patch /etc/containerd/config.toml
    on n1 'systemctl restart containerd'
  done
  on n1 'grep -q "snapshotter = .nydus" /etc/containerd/config.toml'
  once n1 "$registry/local:1"
  helm uninstall shoal -n shoal --timeout 10m
  on n1 'sed -i "s/snapshotter = .nydus./snapshotter = \"overlayfs\"/" /etc/containerd/config.toml; systemctl restart containerd'
  await says 'proxy_plugins' on n1 'journalctl -n 30 -u shoal-retire'
  on n1 'cp /root/before.toml /etc/containerd/config.toml; systemctl restart containerd'
  cleaned
}

# After a complete removal, and while one still waits for a pod; then the two other ways out.
scene_reinstall() {
  local before
  uninstalled; readers; before=$(containers_of reader)
  helm uninstall shoal -n shoal --timeout 10m
  chart
  same "$before" "$(containers_of reader)"
  kubectl delete deployment reader
  once n1 "$registry/reader:1-nydus"

  kubectl label --overwrite node n1 shoal=chosen
  helm upgrade shoal config/kubernetes -n shoal --reuse-values --set nodeSelector.shoal=chosen >/dev/null
  rolled_out
  await lacks ' n2 ' kubectl -n shoal get pods -o wide
  shoal-node() { on n2 "shoal-node $*"; }
  page guides/remove 'Special cases' 1
  helm upgrade shoal config/kubernetes -n shoal --reuse-values --set state=absent >/dev/null
  kubectl -n shoal rollout status --timeout=400s daemonset/shoal-node
  helm uninstall shoal -n shoal --no-hooks
  cleaned
}
