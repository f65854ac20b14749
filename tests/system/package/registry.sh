# Serves $DATA as registry.example.com with TLS, and on port 5000 without.
cd /etc/registry
common="version: 0.1
log: {level: error, accesslog: {disabled: true}}
storage: {filesystem: {rootdirectory: $DATA}}"
printf '%s\n' "$common" "http: {addr: ':443', tls: {certificate: $PWD/server.pem, key: $PWD/server.key}}" >tls.yml
printf '%s\n' "$common" "http: {addr: ':5000'}" >plain.yml
for kind in tls plain; do systemd-run --unit registry-$kind docker-registry serve "$PWD/$kind.yml"; done
