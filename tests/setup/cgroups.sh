#!/usr/bin/env bash
# cgroups.sh: lets runc use the controllers of cgroup v2 inside a container, and does nothing elsewhere.
#
# A container's processes sit at the top of its cgroup namespace, and a cgroup with processes cannot hand controllers down. So they
# move to a cgroup below it.
set -euo pipefail
top=/sys/fs/cgroup
# The machine's own top has no cgroup.type, and may have processes.
[[ -w $top/cgroup.type && -n $(<$top/cgroup.procs) && -n $(<$top/cgroup.controllers) ]] || exit 0

echo "setup: moving this container's processes to $top/init, so that the tests can start containers"
mkdir -p $top/init
read -ra controllers <$top/cgroup.controllers
# A process may start or end meanwhile.
for _ in {1..100}; do
  for pid in $(<$top/cgroup.procs); do echo "$pid" 2>/dev/null >$top/init/cgroup.procs || true; done
  if echo "${controllers[@]/#/+}" 2>/dev/null >$top/cgroup.subtree_control; then exit 0; fi
  sleep 0.1
done
echo "setup: cannot hand the controllers of $top down: start this container with --privileged, or with --cgroupns=host" >&2
exit 1
