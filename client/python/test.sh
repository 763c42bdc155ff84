#!/bin/bash
# Builds the wheel without optimisation, installs it into target/python/venv, and checks it against a new
# cluster of $CAIRN (default: target/debug/cairn).
#
# usage: test.sh [ARGUMENTS OF PYTEST]
#        test.sh install      only builds and installs. Until a source changes, a run then needs no network or compiler
set -euo pipefail
top=$(realpath "$(dirname "$0")/../..")
CAIRN=$(realpath -m "${CAIRN:-$top/target/debug/cairn}")
[[ ${1:-} = install || -x $CAIRN ]] || { echo "$CAIRN is missing: run \`cargo build\`, or set CAIRN" >&2; exit 1; }
work=$(realpath -m "$top/target/python")
export CAIRN PATH=$work/venv/bin:$PATH PYTHONPYCACHEPREFIX=$work/pycache
# With a cache of its own that it may not write, each Python would compile all of its modules again.
unset PYTHONDONTWRITEBYTECODE
cd "$top/client/python"

# The wheel is made of these directories. A checksum tells whether the installed one is up to date.
sources=$(cd "$top" && find Cargo.toml client common -type f -not -name '*.pyc' -not -path '*/.*' -print0 |
    LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum)
if [[ ${1:-} = install || $sources != "$(cat "$work/venv/sources" 2> /dev/null)" ]]; then
    rm -rf "$work/wheel" "$work/venv/sources"
    WHEEL_PROFILE=dev ./wheel.sh "$work/wheel"
    pip install -q --disable-pip-version-check --no-compile -r tests/requirements.txt
    pip install -q --disable-pip-version-check --no-deps --force-reinstall "$work"/wheel/*.whl
    echo "$sources" > "$work/venv/sources"
fi
[ "${1:-}" != install ] || exit 0

cargo fmt --check
ruff check --cache-dir "$work/ruff"
ruff format --check --cache-dir "$work/ruff"
mypy --cache-dir "$work/mypy" cairnfs
# Not from here, where Python would find the sources in place of the wheel.
(cd "$work" && stubtest --mypy-config-file "$top/client/python/pyproject.toml" cairnfs._native)
pytest -q -o cache_dir="$work/pytest" "$@"
