#!/bin/bash
# Cairn with its defaults: three masters, NCS chunkservers (3), three replicas, durable writes. Deleted files
# are removed at once, as in the other systems.
# usage: cairn.sh up|pids|remount|kill|revive|degraded|down BASE ; the mount is BASE/mnt
# env: CAIRN=path of the binary (default: cairn from PATH)  NCS=3  MOUNTOPT=  DISKS=DIR (chunkserver N keeps its data in DIR/N)
set -u; cmd=$1; B=$2; P=$(cd "$(dirname "$0")" && pwd)/prio.sh; C=${CAIRN:-cairn}; renice -n ${NICE:--15} $$ > /dev/null
mnt() { setsid sh $P $C --cluster $B/c mount ${MOUNTOPT:-} $B/mnt > $B/client.log 2>&1 & echo $! > $B/client.pid
 for i in $(seq 100); do mountpoint -q $B/mnt && return; sleep 0.1; done; echo "mount failed" >&2; tail -9 $B/client.log >&2; return 1; }
umnt() { umount $B/mnt || umount -l $B/mnt; local p=$(cat $B/client.pid); for i in $(seq 100); do kill -0 $p 2>/dev/null || return 0; sleep 0.1; done; kill $p; }
# The parent and the worker of a server.
of() { for p in $(cat /proc/$(cat $B/up.pid)/task/*/children) $(cat $B/cs?.pid 2>/dev/null); do
  case $(tr '\0' ' ' < /proc/$p/cmdline 2>/dev/null) in *"$B/c/$1"*) echo "$p $(cat /proc/$p/task/*/children)";; esac; done; }
# Creates the cluster, and leaves it stopped, with each store alone on its disk.
create_on_disks() {
 "$C" up --detach --dir "$B/c" --chunkservers "${NCS:-3}" && "$C" down --dir "$B/c" || return 1
 for i in $(seq "${NCS:-3}"); do
  mv "$B/c/cs$i/data" "$DISKS/$i/" && ln -s "$DISKS/$i/data" "$B/c/cs$i/data" || return 1
  sed -i 's/^stores_on_disk = .*/stores_on_disk = 1/' "$B/c/cs$i/config.toml"; sync -f "$DISKS/$i"
 done; }
case $cmd in
up) mkdir -p $B/mnt
 [ -z "${DISKS:-}" ] || create_on_disks || exit 1
 setsid sh $P $C up --dir $B/c --chunkservers ${NCS:-3} > $B/up.log 2>&1 & echo $! > $B/up.pid
 for i in $(seq 300); do [ -e $B/c/up.ready ] && break; sleep 0.1; done
 [ -e $B/c/up.ready ] || { tail -5 $B/up.log >&2; exit 1; }
 $C --cluster $B/c admin policy / --trash off; mnt;;
pids) for p in $(of m); do echo "master $p"; done; for p in $(of cs); do echo "chunkserver $p"; done
 for p in $(cat $B/client.pid) $(cat /proc/$(cat $B/client.pid)/task/*/children); do echo "client $p"; done;;
remount) umnt; mnt;;
umount) umnt;;
kill) k=$(cat $B/next 2>/dev/null || echo 1); kill -9 $(of cs$k); echo $k > $B/dead; echo $((k % ${NCS:-3} + 1)) > $B/next;;
revive) k=$(cat $B/dead); setsid sh $P $C chunkserver --config $B/c/cs$k/config.toml > $B/cs$k.log 2>&1 & echo $! > $B/cs$k.pid;;
degraded) $C --cluster $B/c --json admin status | python3 -c 'import json,sys; print(max(m.get("degraded", 0) for m in map(json.loads, sys.stdin)))';;
down) umnt 2>/dev/null; for p in $(cat $B/cs?.pid 2>/dev/null) $(cat $B/up.pid); do kill $p; for i in $(seq 100); do kill -0 $p 2>/dev/null || break; sleep 0.1; done; done; rm -rf "$B";;
esac
