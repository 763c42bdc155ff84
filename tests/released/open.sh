#!/bin/bash
# Opens the data of a released version with another build, and compares it: as it was, then open and closed to callers
# without a certificate, and after a restart. Then receives its streams. Needs root and /dev/fuse.
# usage: open.sh CAIRN VERSION
# The data contains the addresses of the masters, which are free in a new network namespace. A new PID namespace
# makes all processes end with the script.
set -euo pipefail
if [ "${IN_NAMESPACES:-}" != yes ]; then
    IN_NAMESPACES=yes exec unshare --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi
export LC_ALL=C.UTF-8 TZ=UTC0
here=$(dirname "$(realpath "$0")") cairn=$1 version=$2
dir=$(mktemp -d)
# Clients look there for their certificates.
export XDG_CONFIG_HOME=$dir/config
cleanup() {
    umount "$dir/mnt" 2> /dev/null || true
    "$cairn" down --dir "$dir/c" > /dev/null 2>&1 || true
    rm -rf --one-file-system "$dir"
}
trap cleanup EXIT

ip link set lo up
tar -C "$dir" -xf "$here/$version.tar.gz"
sed -i "s|@DIR@|$dir/c|g" "$dir"/c/*/config.toml
"$cairn" up --detach --dir "$dir/c"
mkdir "$dir/mnt"
mount_it() { "$cairn" --cluster "$dir/c" mount --detach --log "$dir/log" "$dir/mnt"; }
compare() { "$here/manifest.sh" "$dir/mnt" | diff "$here/$version.manifest" -; }
compare_objects() {
    [ ! -e "$here/$version.objects" ] || "$here/objects.sh" "$dir/c/gateway/env" | diff "$here/$version.objects" -
}
compare_settings() {
    [ ! -e "$here/$version.settings" ] || "$here/settings.sh" "$cairn" "$dir/c" | diff "$here/$version.settings" -
}
mount_it
compare
compare_objects
compare_settings
"$cairn" --cluster "$dir/c" admin security permissive
compare
# The mount has to find its certificate first.
for ((i = 0; ; i++)); do
    "$cairn" --cluster "$dir/c" admin security required && break
    [ "$i" -lt 60 ]
    sleep 0.5
done
compare
# The file of a client that is limited to a directory.
[ ! -e "$dir/c/boxer.toml" ] || "$cairn" --cluster "$dir/c/boxer.toml" ls /box | grep -qx seven
umount "$dir/mnt"
"$cairn" down --dir "$dir/c"
"$cairn" up --detach --dir "$dir/c"
mount_it
compare
compare_objects
compare_settings
if [ -e "$here/$version.stream.gz" ]; then
    zcat "$here/$version.stream.gz" | "$cairn" --cluster "$dir/c" receive /received
    "$here/manifest.sh" "$dir/mnt/received/.snapshot/tuesday" | diff "$here/$version.stream.manifest" -
fi
echo "the data of $version is whole"
