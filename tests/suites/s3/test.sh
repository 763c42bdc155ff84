#!/bin/bash
# Tests the S3 gateway with real clients, on clusters of its own on loopback. Installs them into target/tools.
#
# usage: test.sh [quick|slow|all] [ARGUMENTS OF PYTEST]
#        test.sh install [all]      only installs, after which a run needs no network
#   quick   boto3 and aws of PyPI, mc of conda-forge and Chromium, in about a minute. Needs Python 3.11, curl,
#           openssl and micromamba. As root, it installs Chromium from Debian if that is missing
#   slow    other programs, tables, killed servers and listings, in sizes that suit a debug build. Needs Debian's
#           awscli, nginx, python3-boto3, rclone, restic and s3cmd, which it installs as root
#   all     both, with large files and listings
#
# CAIRN names the program (target/debug/cairn), and SEED repeats a run. The sizes of `all` suit a release build:
# FILE_MIB=2048 DIRECTORY_KEYS=100000 BUCKET_KEYS=1000000 APPENDS=25 KILLS=3. They take 20 GiB of TMPDIR.
set -euo pipefail
top=$(realpath "$(dirname "$0")/../../..")
tools=$(realpath -m "$top/target/tools")
# shellcheck source=tests/harness/venv.sh
. "$top/tests/harness/venv.sh"
fail() { echo "$*" >&2; exit 2; }

only_installs=
if [ "${1:-}" = install ]; then
    only_installs=1
    shift
fi
case ${1:-quick} in
    quick) needs=quick suites=(quick) seconds=900 ;;
    slow)
        needs=slow suites=(slow) seconds=10800
        export FILE_MIB=${FILE_MIB:-20} DIRECTORY_KEYS=${DIRECTORY_KEYS:-2500} BUCKET_KEYS=${BUCKET_KEYS:-3000}
        export KILLS=${KILLS:-1} ;;
    all) needs=slow suites=(quick slow) seconds=10800 ;;
    *) fail "usage: $0 [install] [quick|slow|all] [ARGUMENTS OF PYTEST]" ;;
esac
CAIRN=$(realpath -m "${CAIRN:-$top/target/debug/cairn}")
[[ -n $only_installs || -x $CAIRN ]] || fail "$CAIRN is missing: run \`cargo build\`, or set CAIRN"
export CAIRN PYTHONPYCACHEPREFIX=$tools/s3-bytecode
cd "$top/tests/suites/s3"

install_venv "$tools/s3" "$needs/requirements.txt"
mc_version=2025.08.13.08.35.41
export MINIO_CLIENT=$tools/minio-client-$mc_version/bin/mc
if [ ! -x "$MINIO_CLIENT" ]; then
    command -v micromamba > /dev/null || fail "mc is installed by micromamba: put that into PATH"
    micromamba create --quiet --yes --prefix "${MINIO_CLIENT%/bin/mc}" --channel conda-forge minio-client=$mc_version
fi
if ! command -v "${CHROMIUM:-chromium}" > /dev/null; then
    ((EUID == 0)) || fail "install chromium with apt-get, or set CHROMIUM"
    apt-get update -q
    apt-get install -q -y chromium
fi
packages=(awscli nginx-light python3-boto3 rclone restic s3cmd)
if [ $needs = slow ] && ! dpkg -L "${packages[@]}" &> /dev/null; then
    ((EUID == 0)) || fail "install these packages with apt-get: ${packages[*]}"
    apt-get update -q
    apt-get install -q -y --no-install-recommends "${packages[@]}"
fi
[ $needs = quick ] || dpkg-query --show "${packages[@]}"
[ -z "$only_installs" ] || exit 0

work=$(mktemp -d)
# The tests stop their clusters, unless they are killed. Gateways and mounts end with them.
clean_up() {
    local status=$? path
    [ -z "${tests:-}" ] || { kill "$tests" 2> /dev/null && wait "$tests"; } || true
    for path in "$work"/cluster*[0-9]/mnt*[0-9]; do fusermount3 -uzq "$path" 2> /dev/null || true; done
    for path in "$work"/cluster*[0-9]/c/up.lock; do
        [ ! -e "$path" ] || "$CAIRN" down --dir "${path%/*}" > /dev/null || true
    done
    if ((status)); then
        mkdir -p "$top/target"
        (cd "$work" && find . -name '*.log' -o -name log.txt | tar -czf "$top/target/s3-$needs-logs.tar.gz" -T -)
        echo "the logs of the servers are in target/s3-$needs-logs.tar.gz" >&2
    fi
    rm -rf --one-file-system "$work"
}
trap clean_up EXIT
timeout --kill-after 30 $seconds "$tools/s3/bin/pytest" -q --basetemp "$work" "${suites[@]}" "${@:2}" &
tests=$!
wait $tests
