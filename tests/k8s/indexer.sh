# The scenes of run.sh for the chart's indexer.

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
  PASSWORD=secret page guides/registries 'On Kubernetes' 1
  start_both n1
  expected=$(files_of public-n1; files_of private-n1)
  kubectl delete pod public-n1 private-n1
  kubectl create deployment idle --replicas 0 --image "$registry/public:1" --image "$private/private:1"
  pushes=$(pushes_to 5000)

  helm install shoal config/kubernetes -n shoal --create-namespace \
    --set "image=$registry/shoal:1,indexer.repository=$private/platform/shoal-indexes,indexer.secret=accounts,indexer.nodeSecret=index-reader" >/dev/null
  kubectl -n shoal create secret docker-registry index-reader --from-file .dockerconfigjson=config.json
  # Its upgrade changes nothing.
  page guides/indexer 'Turn it on' 1 >/dev/null
  rolled_out
  await says "indexed +0 +$registry/public:1" indexer_status
  await says "indexed +0 +$private/private:1" indexer_status
  says "skipped .*/shoal:1 .*own image" indexer_status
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
  kubectl run reader --image "$private/platform/shoal-indexes:none" --overrides '{"spec": {"nodeName": "n1"}}'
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
  helm upgrade shoal config/kubernetes -n shoal --reset-then-reuse-values --set indexer.nodeSecret=typo >/dev/null; rolled_out
  kubectl -n shoal scale deployment shoal-indexer --replicas 1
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

# push_weekly TAG: pushes a version of `weekly`, which differs from the others in a top layer of 2 MiB.
push_weekly() {
  rm -rf top; mkdir top
  head -c 2M /dev/urandom >top/code
  lab push "weekly:$1" "$K8S_STATE/images/busybox" base top
}
roll_out_weekly() { kubectl set image deployment/weekly "main=$registry/weekly:$1"; kubectl rollout status --timeout=300s deployment/weekly | tail -1; }
# as_account NAME CMD...: with the token of that service account.
as_account() {
  kubectl config view --raw --flatten >account.conf
  kubectl --kubeconfig account.conf config set-credentials "$1" --token "$(kubectl create token "$1")" >/dev/null
  kubectl --kubeconfig account.conf config set-context --current --user "$1" >/dev/null
  lab exec cp env "KUBECONFIG=$PWD/account.conf" "${@:2}"
}
# Bytes of blobs that a registry has sent to anyone.
sent_by() { awk -v path="/v2/$2/blobs/" '$6 == "\"GET" && index($7, path) == 1 { sum += $10 } END { print sum; exit !sum }' "$K8S_STATE/registry-$1.log"; }

# A week of small releases costs the registry less than half of what plain containerd would take, the indexer's reads included.
scene_releases() {
  local version request=("$K8S_STATE/programs/nydusify" indexer request) sent plain
  uninstalled
  # The nodes do not return to their first state.
  rm "$K8S_STATE/prepared"
  rm -rf base; mkdir base
  head -c 100M /dev/urandom >base/data
  (cd base && md5sum data >sum)
  chart --set "indexer.repository=$registry/weekly-indexes,indexer.allowPublic=true"
  await has_index_key

  push_weekly 1
  kubectl create serviceaccount pipeline
  fails 'bind the Role shoal-indexer-requester' as_account pipeline "${request[@]}" "$registry/weekly:1"
  page guides/indexer 'Let a pipeline wait for the index' 1
  says 'is indexed' as_account pipeline "${request[@]}" "$registry/weekly:1"
  fails 'does not have it' as_account pipeline "${request[@]}" "$registry/weekly:typo"
  fails no kubectl auth can-i get secret/shoal-indexer-key -n shoal --as system:serviceaccount:default:pipeline
  deploy weekly "$registry/weekly:1" "md5sum -c /sum && $idle"
  await says 'attached a startup profile' indexer_log

  for version in {2..10}; do push_weekly "$version"; roll_out_weekly "$version"; done
  # The repository is followed by now.
  push_weekly 11
  await says "indexed +0 +$registry/weekly:11" indexer_status
  roll_out_weekly 11
  sent=$(($(sent_by 5000 weekly) + $(sent_by 5000 weekly-indexes)))
  plain=$((${#nodes[@]} * (100 + 11 * 2) << 20))
  echo "the registry has sent $((sent >> 20)) MiB; plain containerd needs $((plain >> 20))"
  [ $((2 * sent)) -le $plain ] || fail "that is more than half"

  # A node joins for a release that the indexer has not reached.
  kubectl -n shoal scale deployment shoal-indexer --replicas 0
  kubectl delete deployment weekly
  lab exec n3 systemctl stop kubelet containerd; on n3 'pkill -KILL -x nydus-p2p'
  kubectl -n shoal delete pods --field-selector spec.nodeName=n3 --force --grace-period=0
  lab replace n3
  await is_one_cluster; rolled_out; await has_index_key
  push_weekly 12
  once n3 "$registry/weekly:12"
  says 'read lazily.*/weekly:12.*of another version' on n3 'journalctl -u nydus-snapshotter'
  same 1 "$(on n3 'find /var/lib/containerd/*.nydus/snapshots -name startup.profile | wc -l')"
  helm uninstall shoal -n shoal --timeout 10m
  await is_clean
}

query() { lab exec cp curl -fsS 127.0.0.1:9090/api/v1/query --data-urlencode "query=$1"; }
# has QUERY: Prometheus finds a series.
has() { says '"result":\[\{' query "$1"; }
# events_of POD: as someone who may only read in its namespace.
events_of() { kubectl --as system:serviceaccount:default:viewer describe pod "$1" | grep nydus-snapshotter; }
top() { kubectl -n shoal exec daemonset/shoal-mirror -- nydusctl top --once; }

# A team sees how each pod has started, and an operator what is wrong and what was saved.
scene_visible() {
  local values=(--set "indexer.repository=$registry/seen-indexes,indexer.allowPublic=true,metrics.enabled=true,hookTimeout=60") server since
  uninstalled
  chart "${values[@]}"
  await has_index_key
  cat >prometheus.yaml <<EOF
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [$repository/config/kubernetes/alerts.yaml]
scrape_configs:
  - {job_name: mirror, static_configs: [{targets: ["10.88.0.11:4002", "10.88.0.12:4002"]}]}
  - {job_name: node, metrics_path: /v1/metrics, static_configs: [{targets: ["10.88.0.11:9110", "10.88.0.12:9110"]}]}
EOF
  lab exec cp sh -c 'echo $$ >prometheus.pid; exec prometheus --config.file prometheus.yaml --web.listen-address 127.0.0.1:9090' 2>prometheus.log &
  await has 'sum(up) == 4'
  server=$(<prometheus.pid)
  trap "kill $server" EXIT
  kubectl create serviceaccount viewer
  kubectl create role viewer --verb get,list --resource pods,events
  kubectl create rolebinding viewer --role viewer --serviceaccount default:viewer

  app seen:1 65; app tiny:1 1
  pod tiny n1 "$registry/tiny:1"; pod first n1 "$registry/seen:1"; started tiny first
  await says 'PulledWhole.*/seen:1 .*is not lazy.*Cause: .*has none.*Remedy: ' events_of first
  await says "indexed .*/seen:1" indexer_status
  pod second n2 "$registry/seen:1"; started second
  await says 'PulledLazily.*without a startup profile' events_of second
  same 2 "$(page reference/kubernetes 'How a pod has started' 1 | grep -c Pulled)"
  await has 'sum(snapshotter_pull_duration_seconds_count{outcome="lazy"}) == 1 and sum(snapshotter_pull_duration_seconds_count) == 2'
  await has 'sum(nydus_p2p_indexer_bytes_total) > 65 * 2^20'
  await says 'Healthy' top
  says 'indexer can use its repository' helm_test

  since=$(top | grep -oP 'since \S+')
  kubectl -n shoal rollout restart daemonset/shoal-mirror; rolled_out; await is_one_cluster
  await says "Served 1[0-9][0-9].* MiB = .*indexer 6[0-9].*$since" top

  kubectl -n shoal scale deployment shoal-indexer --replicas 0
  on n2 'systemctl kill --kill-whom=main --signal=STOP nydus-snapshotter'
  await says 'snapshotter that is down' top
  await says 'no running indexer' top
  await has 'ALERTS{alertname="ShoalSnapshotterDown", instance="10.88.0.12:4002"}'
  await has 'ALERTS{alertname="ShoalIndexerDown"}'
  on n2 'systemctl kill --kill-whom=main --signal=CONT nydus-snapshotter'
  fails 'the indexer does not run' helm_test

  # It has no account there.
  kubectl -n shoal scale deployment shoal-indexer --replicas 1
  chart "${values[@]}" --set "indexer.repository=$private/seen-indexes"
  await says 'needs an account for it that may push' top
  await has 'ALERTS{alertname="ShoalIndexRepositoryFails", program="indexer"}'
  fails 'needs an account for it that may push' helm_test
  kubectl delete serviceaccount,role,rolebinding viewer
  uninstalled
}
