# The scene of run.sh for the chart's indexer.

indexer_status() { page guides/indexer 'See what is indexed' 1; }
indexer_log() { kubectl -n shoal logs deployment/shoal-indexer; }
index_key() { kubectl -n shoal get secret shoal-indexer-key -o jsonpath='{.data.index\.key}' | grep .; }
has_index_key() { on_all 'test -s /var/lib/shoal-chart/index.pub'; }
# files_of POD: the names, attributes and contents of what its image has brought.
files_of() { kubectl exec "$1" -- sh -c 'find /bin /data /sum /etc/passwd -exec stat -c "%N %a %u %Y" {} + | sort; md5sum /bin/busybox /data'; }
pushes_to() { grep -cE '"(PUT|POST|PATCH|DELETE) ' "$K8S_STATE/registry-$1.log"; }

# start_both NODE: a pod of each image, whose start reads 8 MiB.
start_both() {
  local start='dd if=/data of=/dev/null bs=1M skip=40 count=8 && exec sleep 1000000'
  idle=$start pod "public-$1" "$1" "$registry/public:1"
  idle=$start pod "private-$1" "$1" "$private/private:1" 'imagePullSecrets: [{name: pull}]'
  started "public-$1" "private-$1"
}
are_both_lazy() { local name; for name in public private; do says "read lazily.*/$name:1.*its signed index" on "$1" 'journalctl -u nydus-snapshotter'; done; }
has_profiles() { same 2 "$(indexer_log | grep -oP 'attached a startup profile.*image=\K\S+' | sort -u | wc -l)"; }

# One installation makes a public and a private image lazy, also on nodes that come after all others have gone.
scene_indexer() {
  local pushes key expected node account
  uninstalled
  # The nodes do not return to their first state.
  rm "$K8S_STATE/prepared"
  app public:1 65; app private:1 65
  nydusify copy --source "$registry/private:1" --target "$private/private:1"
  unpublish private 1
  PASSWORD=secret page guides/private-registries 'On Kubernetes' 1
  start_both n1
  expected=$(files_of public-n1; files_of private-n1)
  kubectl delete pod public-n1 private-n1
  kubectl create deployment idle --replicas 0 --image "$registry/public:1" --image "$private/private:1"
  pushes=$(pushes_to 5000)

  helm install shoal config/kubernetes -n shoal --create-namespace \
    --set "image=$registry/shoal:1,indexer.repository=$private/shoal-indexes,indexer.secret=accounts" >/dev/null
  # Its upgrade changes nothing.
  page guides/indexer 'Turn it on' 1 >/dev/null
  rolled_out
  await says "indexed +0 +$registry/public:1" indexer_status
  await says "indexed +0 +$private/private:1" indexer_status
  says "refused .*/shoal:1 .*own image" indexer_status
  key=$(index_key)
  await has_index_key
  start_both n2; are_both_lazy n2
  await has_profiles
  same "$pushes" "$(pushes_to 5000)"

  for account in node mirror; do fails no kubectl auth can-i get secret/shoal-indexer-key -n shoal --as "system:serviceaccount:shoal:shoal-$account"; done
  fails no kubectl auth can-i get secret/pull --as system:serviceaccount:shoal:shoal-indexer
  lacks 'shoal-account|serviceaccount|shoal-mirror' on_all 'for pid in $(pgrep -f "^nydusify indexer parser"); do cat /proc/$pid/mounts; done'
  says /run/shoal on_all 'for pid in $(pgrep -f "^nydusify indexer parser"); do cat /proc/$pid/mounts; done'

  kubectl delete pod public-n2 private-n2
  # No old node is left to teach a new one.
  for node in n1 n2; do lab exec $node systemctl stop kubelet containerd; on $node 'pkill -KILL -x nydus-p2p'; done
  kubectl -n shoal delete pods --all --force --grace-period=0
  for node in n1 n2; do lab replace $node; done
  await is_one_cluster; rolled_out; await has_index_key
  kubectl run stranger --image "$private/private:1" --overrides '{"spec": {"nodeName": "n1"}}'
  await says 'ErrImagePull|BackOff' kubectl get pod stranger
  start_both n1; are_both_lazy n1
  same 2 "$(on n1 'find /var/lib/containerd/*.nydus/snapshots -name startup.profile | wc -l')"
  same "$expected" "$(files_of public-n1; files_of private-n1)"
  kubectl run reader --image "$private/shoal-indexes:none" --overrides '{"spec": {"nodeName": "n1"}}'
  await says 'authoriz|no basic auth' kubectl get events --field-selector involvedObject.name=reader
  kubectl delete pod stranger reader

  # As Argo CD applies the chart.
  helm get values shoal -n shoal -o yaml >values.yaml
  helm template shoal config/kubernetes -n shoal -f values.yaml -s templates/indexer.yaml >indexer.yaml
  kubectl apply -f indexer.yaml 2>/dev/null; kubectl apply -f indexer.yaml
  app app:1 65
  page guides/indexer 'Be ahead of a rollout' 1 >/dev/null
  await says "indexed +0 +$registry/app:1" indexer_status
  same "$key" "$(index_key)"
  await says 'would delete 0 of 3' page guides/indexer 'Delete unused indexes' 1

  kubectl -n shoal scale deployment shoal-indexer --replicas 0
  app late:1 65; once n2 "$registry/late:1"
  helm_test
  helm upgrade shoal config/kubernetes -n shoal --reset-then-reuse-values --set indexer.nodeSecret=typo >/dev/null; rolled_out
  await says 'indexer.nodeSecret.* is missing' installer_log n1
  fails 'the index repository .*401' helm_test
  chart
  same "$key" "$(index_key)"
  chart --set indexer.repository=10.88.0.99:5000/down
  once n2 "$registry/app:1"
  says 'not read lazily.*/app:1.*the index repository' on n2 'journalctl -u nydus-snapshotter'
  await says 'waiting .*/public:1.*the index repository cannot be read' indexer_status
  kubectl delete pods,deployments --all
  helm uninstall shoal -n shoal --timeout 10m
  await is_clean
}
