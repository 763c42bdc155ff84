#!/bin/bash
# Builds the wheel in a directory. test.sh and ops/packages/release.sh both call this script, so that Cargo sees the same
# interpreter and options each time, and compiles once for both. maturin is installed into target/python/venv.
#
#   client/python/wheel.sh DIRECTORY
#
#   WHEEL_PROFILE=dev  Cargo's profile; by default release
set -euo pipefail
[ $# = 1 ] || { echo 'usage: client/python/wheel.sh DIRECTORY' >&2; exit 2; }
out=$(realpath -m "$1")
cd "$(dirname "$0")"
work=$(realpath -m ../../target/python)
export PATH=$work/venv/bin:$PATH

# Two runs at the same time would install into one environment, and pack the same library.
mkdir -p "$work"
exec 9> "$work/lock"
flock 9

[ -x "$work/venv/bin/pip" ] || python3 -m venv "$work/venv" || {
    echo "python3 cannot make the environment $work/venv. Install Python with its module venv (Debian: python3-venv)." >&2
    exit 1
}
pip install -q --disable-pip-version-check --no-compile "$(sed -n 's/^requires = \["\(maturin.*\)"\]$/\1/p' pyproject.toml)"
# Cargo compiles again whenever one of these changes. The dates in the wheel are fixed without the second.
unset CAIRN_VERSION SOURCE_DATE_EPOCH
# `maturin build` ignores the target directory of pyproject.toml.
maturin build --locked --profile "${WHEEL_PROFILE:-release}" --auditwheel check \
    --target-dir "${CARGO_TARGET_DIR:-$work/build}" --out "$out" 9>&-
