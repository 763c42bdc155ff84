#!/bin/bash
# Measures what settings of the release profile cost: builds the binary with each, from nothing, and prints the seconds
# and its size. Compare the speed of the binaries by "Compare two builds" in docs/performance.md.
#
#   bench/profiles.sh [NAME...]    by default all; each takes minutes on an idle machine
set -euo pipefail
cd "$(dirname "$0")/.."

# Names, and settings of `[profile.release]` that differ from Cargo.toml.
cases='present
thin-lto lto="thin" codegen-units=4
local-lto-16-units lto=false codegen-units=16
opt-2 opt-level=2
line-tables debug="line-tables-only"
fat-lto lto="fat"'

cargo fetch --quiet
while read -r name settings; do
    [[ $# = 0 || " $* " = *" $name "* ]] || continue
    dir=target/profiles/$name
    options=()
    for setting in $settings; do options+=(--config "profile.release.$setting"); done
    rm -rf "$dir"
    began=$SECONDS
    cargo build --quiet --release -p cairn --target-dir "$dir" "${options[@]}" < /dev/null
    printf '%-20s %4d s %4d MB  %s\n' "$name" $((SECONDS - began)) $(($(stat -c %s "$dir/release/cairn") / 1000000)) "$settings"
    # The binary stays, for comparisons.
    find "$dir/release" -mindepth 1 -maxdepth 1 ! -name cairn -exec rm -r {} +
done <<< "$cases"
