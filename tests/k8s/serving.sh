# shellcheck shell=bash
# Scenes of pods that serve a model, or hand files to each other.

# Pushes an image that runs the programs of a mounted /usr, and prints its name.
client_image() {
  rm -rf client; mkdir client; ln -s usr/{lib,lib64} client/; chmod -R a+rX client
  lab push curl:1 "$K8S_STATE/images/busybox" client >&2
  echo "$registry/curl:1"
}
# client NAME NODE: an unprivileged pod with the machine's curl.
client() {
  kubectl create -f - <<EOF
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec: {nodeName: $2, terminationGracePeriodSeconds: 0,
  containers: [{name: main, image: '$(client_image)', command: [sh, -c, '$idle'], workingDir: /tmp, securityContext: {runAsUser: 1000},
    env: [{name: PATH, value: '/bin:/usr/bin'}], volumeMounts: [{name: usr, mountPath: /usr, readOnly: true}]}],
  volumes: [{name: usr, hostPath: {path: /usr}}]}
EOF
  started "$1"
}
# page_in POD BEFORE PAGE HEADING NUMBER [AFTER]: runs a block of the manual in a pod, between two lines of the scene.
page_in() { kubectl exec "$1" -- sh -ec "$2"$'\n'"$(blocks | sed -n "s|^$3.md $4 $5\t||p" | grep .)"$'\n'"${6:-}"; }

scene_handoff() {
  local token name sum heading='Hand a file to another pod'
  chart
  page guides/files 'Hand a file to another pod' 1; await is_one_cluster
  client giver n1; client taker n2
  sum=$(kubectl exec giver -- sh -c 'head -c 100000000 /dev/urandom >checkpoint.pt; sha256sum checkpoint.pt')
  name=$(page_in giver "TOKEN=$token" guides/files "$heading" 2 'echo "$name"')
  same "$sum" "$(page_in taker "TOKEN=$token name=$name" guides/files "$heading" 3 'sha256sum checkpoint.pt')"
  fails 401 page_in taker "TOKEN=wrong name=$name" guides/files "$heading" 3
  fails 'not a route' kubectl exec taker -- curl -s --fail-with-body --oauth2-bearer "$token" -d '{}' http://shoal-sources.shoal.svc/puts
  kubectl delete pod giver taker; kubectl delete secret handoff; kubectl -n shoal delete secret handoff
  altered
}

# downloads_outlast_the_mirror SUM: hf and pip are in the middle of a file when the mirror's pod is replaced.
downloads_outlast_the_mirror() {
  local environment='cd $(mktemp -d); export HOME=$PWD HF_HUB_DISABLE_TELEMETRY=1 HF_HUB_DISABLE_UPDATE_CHECK=1 PATH=/clients/bin:$PATH' hf pip
  on n1 'tc qdisc add dev cni0 root tbf rate 4mbit burst 64kb latency 100ms'
  kubectl exec downloader -- sh -ec "$environment; hf download example/model --local-dir .; sha256sum <weights.bin" >hf.log 2>&1 & hf=$!
  kubectl exec downloader -- sh -ec "$environment; pip install --target site large" >pip.log 2>&1 & pip=$!
  await says '^2$' on n1 'ss -Htn state established sport = :4004 | awk "\$2 > 10000" | wc -l'
  kubectl -n shoal delete "$(mirror_on n1)"
  on n1 'tc qdisc delete dev cni0 root'
  wait $hf || fail "$(<hf.log)"
  wait $pip || fail "$(<pip.log)"
  says "^$1" cat hf.log
  says '[Rr]esum' cat hf.log
  says '[Rr]esum' cat pip.log
  rolled_out
}

# downloads_wait_for_the_mirror SUM: hf, pip and uv begin while the node has no mirror.
downloads_wait_for_the_mirror() {
  local environment='cd $(mktemp -d); export HOME=$PWD HF_HUB_DISABLE_TELEMETRY=1 HF_HUB_DISABLE_UPDATE_CHECK=1 PATH=/clients/bin:$PATH' hf pip uv
  select_nodes() { kubectl -n shoal patch daemonset shoal-mirror -p '{"spec": {"template": {"spec": {"nodeSelector": {"absent": '"$1"'}}}}}'; }
  select_nodes '"yes"'
  await says shoal-node on n1 'ss -Hltnp sport = :4004'
  kubectl exec downloader -- sh -ec "$environment; hf download example/model --local-dir .; sha256sum <weights.bin" >hf.log 2>&1 & hf=$!
  kubectl exec downloader -- sh -ec "$environment; pip install --retries 0 --target site numpy" >pip.log 2>&1 & pip=$!
  kubectl exec downloader -- sh -ec "$environment; uv pip install --python /usr/bin/python3 --target site scipy" >uv.log 2>&1 & uv=$!
  await says '^3$' on n1 'ss -Htn state established sport = :4004 | wc -l'
  # Longer than one request is held.
  sleep 12
  select_nodes null
  wait $hf || fail "$(<hf.log)"
  wait $pip || fail "$(<pip.log)"
  wait $uv || fail "$(<uv.log)"
  says "^$1" cat hf.log
  rolled_out
}

# The manual's plain downloads, on a node and in a pod. The lab has no route out, so they work only through the sources.
scene_clients() {
  local clients=${XDG_CACHE_HOME:-$HOME/.cache}/shoal-clients/current site before
  "$repository/tests/setup.sh" clients
  rm -rf model index tools; mkdir model index
  head -c 16000000 /dev/urandom >model/weights.bin
  "$repository/tests/k8s/lab/wheels.py" index numpy scipy large
  # On a port of its own, because the mirrors remember other files of the same commit from the hub of an earlier scene.
  lab exec cp sh -c 'echo $$ >hub.pid; exec "$@"' - "$repository/tests/k8s/lab/hub.py" model 5007 >hub.log 2>hub.errors &
  lab exec cp sh -c 'echo $$ >index.pid; exec /usr/bin/python3 -m http.server -d index 5003' >index.log 2>&1 &
  trap 'kill "$(<hub.pid)" "$(<index.pid)"' EXIT
  local sources=(--set 'sources[0].name=hub,sources[0].kind=huggingface,sources[0].url=http://10.88.0.1:5007'
    --set 'sources[1].name=pypi,sources[1].kind=pypi,sources[1].url=http://10.88.0.1:5003/simple/')
  local downloads sum
  downloads=$(blocks | sed -n 's|^guides/models.md On a node 2\t||p' | grep .)
  sum=$(sha256sum <model/weights.bin)
  local run="cd \$(mktemp -d); export HOME=\$PWD PIP_TARGET=site HF_HUB_DISABLE_TELEMETRY=1 HF_HUB_DISABLE_UPDATE_CHECK=1
    PATH=/clients/bin:\$PATH; uv venv -q --python /usr/bin/python3; $downloads
    ls site/numpy.py .venv/lib/*/site-packages/scipy.py; cat .cache/huggingface/hub/*/snapshots/*/weights.bin | sha256sum"

  installed
  # The lab's nodes have none of a distribution's files for logins.
  lab exec n1 sh -c 'cat >/etc/profile; mkdir -p /etc/profile.d; : >/etc/environment' </etc/profile
  before=$(on n1 'cat /etc/environment; ls /etc/profile.d')
  chart "${sources[@]}" --set clients.nodes=true,clients.uv=true
  site=$(echo "$clients"/lib/*/site-packages)
  mkdir -p tools/clients/bin; cp -r "$site" tools/clients/site; cp "$clients/bin/uv" tools/clients/bin
  printf '#!/bin/sh\nPYTHONPATH=/clients/site exec /usr/bin/python3 -m %s "$@"\n' pip >tools/clients/bin/pip
  printf '#!/bin/sh\nPYTHONPATH=/clients/site exec /usr/bin/python3 -m %s "$@"\n' huggingface_hub.cli.hf >tools/clients/bin/hf
  chmod -R a+rX tools; chmod +x tools/clients/bin/*
  tar -C tools -c clients | lab exec n1 tar -C / -x
  says "^$sum" lab exec n1 bash -lec "$run"

  page guides/models 'In a pod' 1; rolled_out
  kubectl create -f - <<EOF
apiVersion: v1
kind: Pod
metadata: {name: downloader}
spec:
  nodeName: n1
  terminationGracePeriodSeconds: 0
  volumes: [{name: usr, hostPath: {path: /usr}}, {name: clients, hostPath: {path: /clients}}, {name: shoal-pip, configMap: {name: shoal-pip, optional: true}}]
  containers:
    - name: main
      image: $(client_image)
      command: [sh, -c, '$idle']
      env:
        - {name: PATH, value: '/bin:/usr/bin'}
        - {name: XDG_CONFIG_DIRS, value: '/etc/shoal:/etc/xdg'}
        - {name: UV_DEFAULT_INDEX, value: 'http://shoal-sources.shoal.svc/pypi/pypi/simple/'}
      volumeMounts:
        - {name: usr, mountPath: /usr, readOnly: true}
        - {name: clients, mountPath: /clients, readOnly: true}
        - {name: shoal-pip, mountPath: /etc/shoal/pip}
      $(grep ^envFrom: "$repository/docs/guides/models.md")
EOF
  started downloader
  await says 'shoal-sources.*DNAT' on n1 'iptables-save -t nat'
  downloads_outlast_the_mirror "$sum"
  downloads_wait_for_the_mirror "$sum"
  await says 'shoal-sources.*DNAT' on n1 'iptables-save -t nat'
  says "^$sum" kubectl exec downloader -- sh -ec "$run"
  kubectl delete pod downloader

  chart "${sources[@]}"
  on n1 'test ! -e /etc/uv -a ! -e /etc/profile.d/shoal.sh'
  chart "${sources[@]}" --set clients.nodes=true
  uninstalled
  same "x$before" "x$(on n1 'cat /etc/environment; ls /etc/profile.d')"
  on n1 'test ! -e /etc/uv -a ! -e /etc/xdg/pip; rm -r /clients'
}

# llama_image DIR PID: the manifest's image cannot be pulled here, so this packs a running server with the libraries that it uses.
llama_image() {
  local library
  rm -rf server; mkdir -p server/{lib/x86_64-linux-gnu,lib64,llama/{bin,lib}}
  cp "$1/bin/llama-server" server/llama/bin
  cp -L /lib64/ld-linux-x86-64.so.2 server/lib64
  for library in $({ ldd "$1/bin/llama-server" | grep -oP '=> \K/\S+'; grep -oE '/\S+\.so[.0-9]*$' "/proc/$2/maps"; } | sort -u); do
    case $library in
      "$1"/bin/../*) ln -sf "$(basename "$(realpath "$library")")" "server/llama/lib/${library##*/}" ;;
      "$1"/*) cp --remove-destination "$library" "server/llama/${library#"$1"/}" ;;
      *) cp -L "$library" server/lib/x86_64-linux-gnu ;;
    esac
  done
  chmod -R a+rX server
  GZIP_LEVEL=1 lab push llama:1 server
}

reply() { jq -er '.choices[0].message.content'; }
# ask BEFORE: prints the reply to the manual's question in the pod `asker`.
ask() { page_in asker "key=$key; ${1:-}" guides/serve 'Talk to the model' 2 | reply; }
answers() { for _ in $(seq 9); do same "$expected" "$(ask)"; done; }
# The page is rendered by its script, which must therefore be there too.
chats() {
  local forwarder
  same model "$(page_in asker "key=$key" guides/serve 'Talk to the model' 1 | jq -er '.data[].id')"
  says Rome page_in asker "key=$key" guides/serve 'Talk to the model' 3
  (page guides/serve 'Talk to the model' 4) >forward.log 2>&1 &
  forwarder=$!
  await says 'bundle\.js' lab exec cp curl -fsS --compressed http://127.0.0.1:8080/
  says 'chat/completions' lab exec cp curl -fsS --compressed http://127.0.0.1:8080/bundle.js
  kill $forwarder
}
replica_on() { kubectl get pods -l app=llama --field-selector "spec.nodeName=$1" -o "jsonpath={.items[0].$2}"; }

scene_serving() {
  local clients=${XDG_CACHE_HOME:-$HOME/.cache}/shoal-clients/current llama model key=none expected size sent control
  "$repository/tests/setup.sh" clients
  llama=$("$repository/tests/setup.sh" llama)
  rm -rf weights model; mkdir model
  "$clients/bin/hf" download HuggingFaceTB/SmolLM2-135M-Instruct {,tokenizer_}config.json vocab.json merges.txt model.safetensors --local-dir weights >/dev/null
  "$clients/bin/python" "$repository/tests/k8s/lab/gguf.py" weights model/model-F16.gguf
  head -c 20000000 /dev/urandom >model/model-Q2_K.gguf

  "$llama/bin/llama-server" --model model/model-F16.gguf --host "$PWD/control.sock" --threads 1 >control.log 2>&1 &
  control=$!
  lab exec cp sh -c 'echo $$ >hub.pid; exec "$@"' - "$repository/tests/k8s/lab/hub.py" model 5002 >hub.log 2>hub.errors &
  trap 'kill $(jobs -p) "$(<hub.pid)" 2>/dev/null || true' EXIT
  await curl -fs --noproxy '*' --unix-socket control.sock http://llama/health
  expected=$(curl() { command curl --noproxy '*' --unix-socket control.sock "$@"; }; page guides/serve 'Talk to the model' 2 | reply)
  says Paris echo "$expected"
  llama_image "$llama" $control; kill $control

  chart --set 'sources[0].name=hub,sources[0].kind=huggingface,sources[0].url=http://10.88.0.1:5002'
  kubectl cordon n3
  page guides/serve 'On Kubernetes' 1
  page guides/serve 'On Kubernetes' 2
  sed -i "s|image: .*:server$|image: $registry/llama:1\n          command: [/llama/bin/llama-server, --threads, '1']|" llama.yaml
  page guides/serve 'On Kubernetes' 3
  same 'n1 n2' "$(kubectl get pods -l app=llama -o 'jsonpath={range .items[*]}{.spec.nodeName}{"\n"}{end}' | sort -u | paste -sd' ')"
  client asker n1
  await ask; answers
  fails 401 ask key=wrong
  chats

  kubectl delete --wait=false pod "$(replica_on n2 metadata.name)"
  answers
  kubectl rollout status --timeout=300s deployment/llama

  # The third node has never seen the model. Its mirror is stopped as the server opens the file, so that nydusd dies in a read.
  kill "$(<hub.pid)"
  kubectl uncordon n3; kubectl cordon n1 n2
  # At full speed the server has the file open for less than a second, which the loop below may miss on a busy machine.
  lab exec cp tc qdisc add dev n3 root tbf rate 100mbit burst 256kb latency 50ms
  on n3 'until ls -l /proc/$(pidof llama-server)/fd 2>/dev/null | grep -q gguf; do sleep 0.01; done
    mirror=$(pidof nydus-p2p); kill -STOP $mirror; sleep 1
    pkill -KILL -n -x nydusd && echo "killed nydusd"; kill -CONT $mirror' >killer.log &
  kubectl scale deployment/llama --replicas=4
  await says 'killed nydusd' cat killer.log
  lab exec cp tc qdisc del dev n3 root
  kubectl rollout status --timeout=300s deployment/llama
  kubectl uncordon n1 n2
  same 0 "$(replica_on n3 'status.containerStatuses[0].restartCount')"
  same "$expected" "$(ask "curl() { command curl --connect-to ::$(replica_on n3 status.podIP):8080 \"\$@\"; }")"
  answers
  says 'on 1 of 1 nodes' page guides/serve 'Prepare the next node' 1

  size=$(stat -c %s model/model-F16.gguf)
  sent=$(awk '{ sum += $2 } END { print sum }' hub.log)
  echo "the hub sent $sent bytes for a model of $size"
  [ "$sent" -ge "$size" ]
  [ "$sent" -le $((size * 105 / 100)) ]
  kubectl delete -f llama.yaml; kubectl delete pod asker; kubectl delete secret llama
  altered
}

# Pods on two nodes read a layer as a builder does.
scene_builders() {
  local digest sum url node
  installed
  app base:1 16
  app builder:1 1
  digest=$(manifest base 1 | jq -r '.layers[-1].digest')
  url="http://$(sed -n 's/^ *mirrors = \["\(.*\)"\]$/\1/p' "$repository/docs/guides/mirror.md" | sort -u)/v2/base/blobs/$digest?ns=$registry"
  page guides/mirror 'Builders in pods' 1
  rolled_out
  await is_one_cluster
  for node in n1 n2; do
    pod builder $node "$registry/builder:1"
    started builder
    await says 'shoal-sources.*DNAT' on $node 'iptables-save -t nat'
    sum=$(kubectl exec builder -- sh -c "wget -qO- '$url' | sha256sum")
    same "${digest#sha256:}" "${sum%% *}"
    fails '502' kubectl exec builder -- wget -qO- "${url%=*}=unlisted.invalid"
    kubectl delete pod builder
  done
  [ "$(egress base)" -le $(((16 << 20) * 105 / 100)) ] || fail "the registry has sent $(egress base) bytes"
  altered
}
