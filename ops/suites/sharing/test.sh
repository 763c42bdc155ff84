#!/bin/bash
# Tests file handles, NFS-Ganesha and Samba on mounts, in namespaces of its own. It needs root, and the packages
# acl, libnfs-utils, nfs-ganesha-vfs, samba, samba-vfs-modules and smbclient. The kernel's NFS server and client
# are tested by ops/suites/kernels.
#
# usage: test.sh [ARGUMENTS OF PYTEST]
# CAIRN names the program (target/debug/cairn).
set -euo pipefail
top=$(realpath "$(dirname "$0")/../../..")
tools=$top/target/tools/sharing
CAIRN=$(realpath "${CAIRN:-$top/target/debug/cairn}")
export CAIRN PYTHONPYCACHEPREFIX=$tools/bytecode PYTHONPATH=$top/ops/suites/s3
cd "$top/ops/suites/sharing"
[ -x "$tools/bin/pip" ] || python3 -m venv "$tools"
"$tools/bin/pip" install -q --disable-pip-version-check --no-compile -r requirements.txt

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
# All servers and mounts end with the PID namespace.
timeout --signal KILL 600 unshare --net --mount-proc --pid --kill-child \
    sh -ec 'ip link set lo up; mount -t tmpfs none /run; mount -t tmpfs none /srv; "$@"; exit' - \
    "$tools/bin/pytest" -q -p no:cacheprovider --basetemp "$work" "$@"
