# Time stamps, spans and source locations.
s/^.*\b(INFO|WARN|ERROR) /\1 /
s/\w+\{[^}]*\}: //
s/ \[\S+\.rs:[0-9]+\]//
s/ nydus_\w+(::\w+)*://
# Values.
s|/var/lib/containerd/io.containerd.snapshotter.v1.nydus|ROOT|g
s/\b[0-9a-f]{12,64}\b/HEX/g
s/\b12D3\w+/PEER/g
s/=[0-9]+(\.+[0-9]+)?(ns|µs|ms|s)?( |$)/=N\3/g
s/snapshot [0-9]+/snapshot N/
s/version="[^"]*"/version=V/
s/ +/ /g
