#!/bin/bash
# Builds the wheel without optimisation, installs it into target/python/venv, and checks it against a new
# cluster of $CAIRN (default: target/debug/cairn). Arguments go to pytest.
set -euo pipefail
top=$(realpath "$(dirname "$0")/../..")
CAIRN=$(realpath "${CAIRN:-$top/target/debug/cairn}")
[ -x "$CAIRN" ] || { echo "$CAIRN is missing: run \`cargo build\`, or set CAIRN" >&2; exit 1; }
work=$top/target/python
export CAIRN PATH=$work/venv/bin:$PATH PYTHONPYCACHEPREFIX=$work/pycache
# With a cache of its own that it may not write, each Python would compile all of its modules again.
unset PYTHONDONTWRITEBYTECODE
cd "$top/client/python"

rm -rf "$work/wheel"
WHEEL_PROFILE=dev ./wheel.sh "$work/wheel"
pip install -q --disable-pip-version-check --no-compile -r tests/requirements.txt
pip install -q --disable-pip-version-check --no-deps --force-reinstall "$work"/wheel/*.whl

cargo fmt --check
ruff check --cache-dir "$work/ruff"
ruff format --check --cache-dir "$work/ruff"
mypy --cache-dir "$work/mypy" cairnfs
# Not from here, where Python would find the sources in place of the wheel.
(cd "$work" && stubtest --mypy-config-file "$top/client/python/pyproject.toml" cairnfs._native)
pytest -q -o cache_dir="$work/pytest" "$@"
