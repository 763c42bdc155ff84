#!/bin/bash
# Runs the integration suite of `object_store` by its S3 client, through the gateway of a new cluster of $CAIRN
# (default: target/debug/cairn). The gateway listens on $LISTEN (default: 127.0.0.1:19000).
#
# usage: run.sh [install]      `install` only builds the suite, after which a run needs no network or compiler
set -euo pipefail
top=$(realpath "$(dirname "$0")/../../..")
cairn=${CAIRN:-$top/target/debug/cairn}
suite=$top/tests/suites/object-store
build=$(realpath -m "$top/target/tools/object-store-s3")

sources=$(cat "$suite"/Cargo.{toml,lock} "$suite"/src/*.rs | sha256sum)
if [ "$sources" != "$(cat "$build/sources" 2> /dev/null)" ]; then
    cargo build --manifest-path "$suite/Cargo.toml" --target-dir "$build"
    echo "$sources" > "$build/sources"
fi
[ "${1:-}" != install ] || exit 0

dir=$(mktemp -d)
trap '"$cairn" down --dir "$dir/c" || true; rm -rf "$dir"' EXIT
"$cairn" up --detach --dir "$dir/c" --masters 1 --chunkservers 3 --s3 "${LISTEN:-127.0.0.1:19000}"
"$cairn" --cluster "$dir/c" mkdir /suite
# shellcheck source=/dev/null
. "$dir/c/gateway/env"
AWS_BUCKET=suite timeout 600 "$build/debug/object-store-s3"
