#!/bin/bash
# Runs the integration suite of `object_store` by its S3 client, through the gateway of a new cluster of $CAIRN
# (default: target/debug/cairn). The gateway listens on $LISTEN (default: 127.0.0.1:19000).
set -euo pipefail
top=$(realpath "$(dirname "$0")/../../..")
cairn=${CAIRN:-$top/target/debug/cairn}
cargo build --manifest-path "$top/ops/suites/object-store/Cargo.toml" --target-dir "$top/target/object-store-s3"

dir=$(mktemp -d)
trap '"$cairn" down --dir "$dir/c" || true; rm -rf "$dir"' EXIT
"$cairn" up --detach --dir "$dir/c" --masters 1 --chunkservers 3 --s3 "${LISTEN:-127.0.0.1:19000}"
"$cairn" --cluster "$dir/c" mkdir /suite
# shellcheck source=/dev/null
. "$dir/c/gateway/env"
AWS_BUCKET=suite timeout 600 "$top/target/object-store-s3/debug/object-store-s3"
