#!/bin/bash
# Kills a mount with write-behind, the leading master, a chunkserver, or everything at once, COUNT times in turn, while
# programs change files. After each kill, run.py checks what is left.
# usage: kills.sh COUNT        CAIRN names the binary; needs root
set -euo pipefail
count=$1
here=$(cd "$(dirname "$0")" && pwd)
cairn=$(realpath "${CAIRN:-$here/../../../../target/debug/cairn}")
dir=$(mktemp -d)
mkdir "$dir/mnt"
up="'$cairn' up --detach --dir '$dir/c' --masters 3 --chunkservers 3 > /dev/null"
mount="'$cairn' --cluster '$dir/c' mount --detach --log '$dir/log' --write-behind '$dir/mnt' > /dev/null"

# The processes whose command lines contain a text, or nothing.
of() { { pgrep --full --exact ".*$1.*" || true; } | { grep -v "^$$\$" || true; } | tr '\n' ' '; }

# The command that kills a server, and starts it again.
server() {
    printf "kill -9 %s; setsid '%s' %s --config '%s/c/%s/config.toml' >> '%s/servers' 2>&1 &" \
        "$(of "$dir/c/$2/config.toml")" "$cairn" "$1" "$dir" "$2" "$dir"
}

leader() { "$cairn" --cluster "$dir/c" --json admin status | grep --only-matching '"leader":[0-9]*' | cut -d: -f2; }
ready() { for _ in {1..600}; do "$cairn" --cluster "$dir/c" admin status > /dev/null 2>&1 && return; sleep 0.1; done; return 1; }

bash -c "$up"
bash -c "$mount"
for ((n = 1; n <= count; n++)); do
    seconds=0.$((n % 8 + 2))
    case $((n % 4)) in
        0) what=mount
           check=(--pid "$(pgrep --oldest --full "mount .*--log $dir/log")" --remount "umount -l '$dir/mnt'; $mount") ;;
        1) what=leader
           check=(--kill "$(server master "m$(leader)")") ;;
        2) what=chunkserver
           check=(--kill "$(server chunkserver "cs$((n / 4 % 3 + 1))")") ;;
        3) what=everything
           # A killed process keeps its lock until it has ended, which can take a while on a busy machine.
           ended="flock --timeout 60 '$dir/c/up.lock' true"
           check=(--kill "kill -9 $(of "$dir/")" --remount "umount -l '$dir/mnt'; $ended && $up && $mount") ;;
    esac
    printf '%d %s: ' "$n" "$what"
    # The last number is larger than the second that the manual promises, since a loaded machine can stall for longer.
    "$here/run.py" "$dir/mnt" --seed "$((${SEED:-0} + n))" --seconds "$seconds" --limit 5 "${check[@]}"
    ready
done
umount "$dir/mnt"
"$cairn" down --dir "$dir/c"
# Servers that were started again here.
for _ in {1..100}; do
    left=$(of "$dir/c/")
    [ -n "$left" ] || break
    # shellcheck disable=SC2086
    kill $left 2> /dev/null || true
    sleep 0.1
done
rm -r "$dir"
