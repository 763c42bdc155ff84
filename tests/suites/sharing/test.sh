#!/bin/bash
# Tests file handles, NFS-Ganesha and Samba on mounts, in namespaces of its own. It needs root, and the packages
# acl, libnfs-utils, nfs-ganesha-vfs, samba, samba-vfs-modules and smbclient. The kernel's NFS server and client
# are tested by tests/suites/kernels.
#
# usage: test.sh [ARGUMENTS OF PYTEST]
#        test.sh install      only installs the Python packages, after which a run needs no network
# CAIRN names the program (target/debug/cairn).
set -euo pipefail
top=$(realpath "$(dirname "$0")/../../..")
tools=$(realpath -m "$top/target/tools/sharing")
# shellcheck source=tests/harness/venv.sh
. "$top/tests/harness/venv.sh"
export PYTHONPYCACHEPREFIX=$tools/bytecode
install_venv "$tools" "$top/tests/suites/sharing/requirements.txt"
[ "${1:-}" != install ] || exit 0

CAIRN=$(realpath "${CAIRN:-$top/target/debug/cairn}")
export CAIRN
cd "$top/tests/suites/sharing"

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
# All servers and mounts end with the PID namespace.
timeout --signal KILL 600 unshare --net --mount-proc --pid --kill-child \
    sh -ec 'ip link set lo up; mount -t tmpfs none /run; mount -t tmpfs none /srv; "$@"; exit' - \
    "$tools/bin/pytest" -q -p no:cacheprovider --basetemp "$work" "$@"
