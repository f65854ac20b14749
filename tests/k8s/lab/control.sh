#!/bin/bash
# Process 1 of lab.sh's control plane: etcd, the API server, controllers, scheduler, DNS and two registries. Logs are in $STATE.
set -eu; cd "$STATE"
start() { local log=$1; shift; "$@" >"$log.log" 2>&1 & }
registry() { # registry PORT [MORE]
  echo "{version: 0.1, log: {level: warn}, storage: {filesystem: {rootdirectory: $STATE/registry-$1}, delete: {enabled: true}},
    http: {addr: '$CP:$1', tls: {certificate: tls.crt, key: tls.key}}, ${2:-}}" >"registry-$1.yml"
  start "registry-$1" docker-registry serve "registry-$1.yml"
}
registry 5000
registry 5001 "auth: {htpasswd: {realm: lab, path: $STATE/htpasswd}}"
start etcd etcd --data-dir etcd --unsafe-no-fsync --heartbeat-interval 500 --election-timeout 2500
# GKE's rule: outside kube-system these classes need a quota.
echo 'apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins: [{name: ResourceQuota, configuration: {apiVersion: apiserver.config.k8s.io/v1, kind: ResourceQuotaConfiguration, limitedResources:
  [{resource: pods, matchScopes: [{scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}]}]}}]' >admission.yaml
# This etcd is too old for the API server's watch cache.
start apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$CP" --secure-port 443 --cert-dir . \
  --tls-cert-file tls.crt --tls-private-key-file tls.key --token-auth-file tokens.csv --authorization-mode Node,RBAC \
  --service-account-issuer https://kubernetes.default.svc --service-account-key-file accounts.key \
  --service-account-signing-key-file accounts.key --service-cluster-ip-range 10.96.0.0/16 --allow-privileged \
  --admission-control-config-file admission.yaml \
  --kubelet-preferred-address-types InternalIP --enable-priority-and-fairness=false --watch-cache=false --feature-gates ImageVolume=true
until kubectl --cache-dir cache get --raw /readyz >/dev/null 2>&1; do sleep 1; done
start controllers kube-controller-manager --kubeconfig admin.conf --leader-elect=false --secure-port 0 \
  --service-account-private-key-file accounts.key --root-ca-file ca.crt
start scheduler kube-scheduler --kubeconfig admin.conf --leader-elect=false --secure-port 0
printf '.:53 {\n bind 10.96.0.10\n kubernetes cluster.local {\n  kubeconfig admin.conf lab\n }\n}\n' >Corefile
# The nodes' own name server.
printf '.:53 {\n bind %s\n hosts /dev/null {\n  %s registry.example\n }\n}\n' "$CP" "$CP" >>Corefile
start dns coredns
wait
