#!/bin/bash
# Tests the S3 gateway with real clients, on clusters of its own on loopback. Installs them into target/tools.
#
# usage: test.sh [quick|all] [ARGUMENTS OF PYTEST]
#   quick   boto3 and aws of PyPI, mc of conda-forge and Chromium, in about a minute. Needs Python 3.11, curl,
#           openssl and micromamba. As root, it installs Chromium from Debian if that is missing
#   all     also other programs, tables, killed servers and large listings. Needs Debian's awscli,
#           python3-boto3, rclone, restic and s3cmd
#
# CAIRN names the program (target/debug/cairn), and SEED repeats a run. The sizes of `all` suit a release build:
# FILE_MIB=2048 DIRECTORY_KEYS=100000 BUCKET_KEYS=1000000 APPENDS=25 KILLS=3. They take 20 GiB of TMPDIR.
set -euo pipefail
top=$(realpath "$(dirname "$0")/../../..")
tools=$top/target/tools
fail() { echo "$*" >&2; exit 2; }

case ${1:-quick} in
    quick) needs=quick suites=(quick) seconds=900 ;;
    all) needs=slow suites=(quick slow) seconds=10800 ;;
    *) fail "usage: $0 [quick|all] [ARGUMENTS OF PYTEST]" ;;
esac
CAIRN=$(realpath -m "${CAIRN:-$top/target/debug/cairn}")
[ -x "$CAIRN" ] || fail "$CAIRN is missing: run \`cargo build\`, or set CAIRN"
export CAIRN PYTHONPYCACHEPREFIX=$tools/s3-bytecode
cd "$top/ops/suites/s3"

[ -x "$tools/s3/bin/pip" ] || python3 -m venv "$tools/s3"
"$tools/s3/bin/pip" install -q --disable-pip-version-check --no-compile -r "$needs/requirements.txt"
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
if [ $needs = slow ]; then
    dpkg-query --show awscli python3-boto3 rclone restic s3cmd || fail "install the missing packages with apt-get"
fi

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
        (cd "$work" && find . -name '*.log' -o -name log.txt | tar -czf "$top/target/s3-logs.tar.gz" -T -)
        echo "the logs of the servers are in target/s3-logs.tar.gz" >&2
    fi
    rm -rf --one-file-system "$work"
}
trap clean_up EXIT
timeout --kill-after 30 $seconds "$tools/s3/bin/pytest" -q --basetemp "$work" "${suites[@]}" "${@:2}" &
tests=$!
wait $tests
