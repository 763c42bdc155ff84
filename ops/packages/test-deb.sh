#!/bin/bash
# Tests the Debian package in a fresh Debian: installs it, makes a cluster of three hosts by the commands of
# docs/deploy.md, upgrades it under load by those of docs/upgrade.md, and removes it from one host. Then it loses
# the masters, and restores them from a scheduled backup by the commands of docs/backup.md.
#
# Needs root, mmdebstrap, systemd-nspawn, Linux 6.9, and the network for apt. Takes the variables of deb.sh and MIRROR, a
# Debian mirror.
#
#   ops/packages/test-deb.sh
#
# Each host is a container with its own systemd, so that the servers run under the restrictions of their units.
#
# shellcheck disable=SC2016 # The shells of the hosts expand these variables.
set -euo pipefail
umask 022
cd "$(dirname "$0")/../.."
# shellcheck source=ops/packages/isolated.sh
. ops/packages/isolated.sh

# Makes a Debian in $dir/debian, with the package installed, and puts a later version of it into its directory /root.
prepare() {
    COMPRESSION=none VERSION=1 ops/packages/deb.sh "$dir/1"
    dpkg-deb --raw-extract "$dir"/1/cairn_*.deb "$dir/2"
    sed -i 's/^Version: 1$/Version: 2/' "$dir/2/DEBIAN/control"
    dpkg-deb --root-owner-group -Znone --build "$dir/2" "$dir/2.deb"
    make_debian "$dir/debian"
    mv "$dir"/1/cairn_*.deb "$dir/debian/root/1.deb"
    mv "$dir/2.deb" "$dir/debian/root/2.deb"
    in_debian "$dir/debian" env DEBIAN_FRONTEND=noninteractive \
        apt-get install --yes --no-install-recommends /root/1.deb fuse3 needrestart
    cp ops/packages/locked-writer.pl "$dir/debian/root"
}

# Starts host $1, with the address 10.0.0.$1.
start_host() {
    local host=$dir/host$1 tree options=()
    mkdir -p "$host"/{upper,work,root}
    mount -t overlay overlay -o "lowerdir=$dir/debian,upperdir=$host/upper,workdir=$host/work" "$host/root"
    ip netns add "host$1"
    ip link add "host$1" type veth peer name eth0 netns "host$1"
    ip link set "host$1" master switch up
    ip -n "host$1" address add "10.0.0.$1/24" dev eth0
    ip -n "host$1" link set eth0 up
    ip -n "host$1" link set lo up
    # An ordinary user mounts, and this machine's device may be for root only.
    mkdir "$host/dev"
    mount -t tmpfs tmpfs "$host/dev"
    mknod --mode 666 "$host/dev/fuse" c 10 229
    options+=("--bind=$host/dev/fuse:/dev/fuse" "--bind=$dir/backups:/var/backups/cairn")
    (
        # Without control groups of its own, a host would end the services of another.
        for tree in /sys/fs/cgroup{,/systemd,/unified}; do
            [ -e "$tree/cgroup.procs" ] || continue
            mkdir "$tree/$group-$1"
            echo "$BASHPID" > "$tree/$group-$1/cgroup.procs"
        done
        exec systemd-nspawn --quiet --boot --directory="$host/root" --machine="host$1" --register=no --keep-unit \
            --network-namespace-path="/run/netns/host$1" --link-journal=no --console=pipe "${options[@]}"
    ) < /dev/null > "$host/console" 2>&1 &
    nspawn[$1]=$!
}

# Runs commands as root on host $1.
on() {
    local init
    init=$(cat "/proc/${nspawn[$1]}/task/${nspawn[$1]}/children")
    nsenter --target "${init%% *}" --all env -i HOME=/root LC_ALL=C.UTF-8 CAIRN_CLUSTER=/var/lib/cairn/master/admin.toml \
        PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
        bash -euo pipefail -c "trap 'echo \"host$1: failed: \$BASH_COMMAND\" >&2' ERR; $2"
}

# Types the commands of sections of the page on host $1. All stores share one disk here, so they are small.
deploy() {
    local typed part
    typed=$(for part in "${@:2}"; do section "$part"; done)
    typed=$(sed -e "s/^\(listen\|bind\) = \"10\.0\.0\.1/\1 = \"10.0.0.$1/" -e "s/\"r1\"/\"r$1\"/" \
        -e 's/^port = 7100/segment_bytes = 33554432\nlog_segment_bytes = 8388608\nport = 7100/' <<< "$typed")
    on "$1" "${typed//TOKEN/${token:-}}"
}

# Succeeds if three masters and six stores are in service.
all_servers='[ "$(cairn admin status | grep -c follower)" = 2 ] && [ "$(cairn admin servers | grep -c " up ")" = 6 ]'

# Prints the processes of the servers on host $1.
servers() { on "$1" 'systemctl show --property MainPID cairn-master cairn-chunkserver'; }

# Appends numbers to a file, each by a command of its own, until the file /run/stop exists. Fails with the first command
# that fails.
load() {
    on 1 'for ((i = 1; i <= 100000; i++)); do
        [ ! -e /run/stop ] || break
        printf "%08d\n" "$i" | cairn append /load
    done
    echo $((i - 1)) > /run/appended'
}

# The units that mount /mnt/cairn, by host.
units=([1]=shared-files.service [2]=mnt-cairn.mount)
# A mount point of an ordinary user, as a word for the shell.
odd=$(printf %q $'/home/user/a 1\t\\n*%s $(touch ran) - \n')

# Mounts by both units of the examples. Host 1 also gets a bind mount, a mount of an ordinary user, and one that cannot be
# restarted.
start_mounts() {
    local n
    on 2 'cp /usr/share/doc/cairn/examples/mnt-cairn.mount /etc/systemd/system'
    on 1 "sed -n 's/^#   //p' /usr/share/doc/cairn/examples/mnt-cairn.mount > /etc/systemd/system/${units[1]}
        cp /root/web1.toml /etc/cairn
        mkdir /mnt/cairn"
    for n in 1 2; do on "$n" "systemctl enable --now ${units[n]}; test -s /mnt/cairn/hostname"; done
    on 2 'cmp /mnt/cairn/hostname /etc/hostname'
    on 1 "mkdir /mnt/bound /mnt/stuck
        mount --bind /mnt/cairn /mnt/bound
        cp /usr/bin/cairn /root/gone
        /root/gone mount --detach /mnt/stuck
        rm /root/gone
        install -o user -m 600 /root/web1.toml /home/user
        install -o user -d $odd
        runuser -u user -- cairn --cluster /home/user/web1.toml mount --detach $odd > /dev/null"
}

# Prints the process of the worker that serves the unit of host $1.
worker() {
    on "$1" "grep -ls -e --worker-of= \$(grep -ls '/${units[$1]}\$' /proc/[0-9]*/cgroup | sed s/cgroup/cmdline/) | cut -d / -f 3"
}

runs_installed_binary() { on "$1" "[ /proc/$(worker "$1")/exe -ef /usr/bin/cairn ]"; }

# Starts a program on each mount that writes to a locked file. On both hosts, others wait for its lock, and then read the file.
start_programs() {
    local n other
    for n in 1 2; do
        on "$n" "perl /root/locked-writer.pl /mnt/cairn/locked$n" &
        programs+=($!)
        within 60 on "$n" 'test -e /run/locked'
        for other in 1 2; do
            on "$other" "flock /mnt/cairn/locked$n tail -n 1 /mnt/cairn/locked$n | grep -qx end" &
            programs+=($!)
        done
    done
    for n in 1 2; do within 60 on "$n" '[ "$(pidof flock | wc -w)" = 2 ]'; done
}

stop_programs() {
    local n program
    for n in 1 2; do on "$n" 'touch /run/unlock'; done
    for program in "${programs[@]}"; do wait "$program" || fail 'a program has noticed the restart of its mount'; done
    for n in 1 2; do
        on "$n" "{ seq \"\$(cat /run/written)\"; echo end; } | cmp - <(cairn --cluster /etc/cairn/web1.toml cat /locked$n)"
    done
}

# Checks the mounts after an upgrade of the package, then reloads their units, and kills their workers.
check_mounts() {
    local n before
    for n in 1 2; do runs_installed_binary "$n" || fail "host$n: the upgrade does not restart the mount"; done
    [ "$(grep -c '^restarted the mount on' "$dir/upgrade1")" = 2 ] || fail 'host1: not each mount was restarted once'
    grep -q '^cairn: cannot restart the mount on /mnt/stuck: .*/root/gone' "$dir/upgrade1" || fail 'host1: no word of /mnt/stuck'
    on 1 "test -s /mnt/stuck/hostname; runuser -u user -- test -s $odd/hostname; umount /mnt/stuck /mnt/bound $odd"

    for n in 1 2; do
        on "$n" 'cp /usr/bin/cairn /usr/bin/cairn.new; mv /usr/bin/cairn.new /usr/bin/cairn'
        on "$n" "systemctl reload ${units[n]}"
        runs_installed_binary "$n" || fail "host$n: a reload does not restart the mount"
    done
    stop_programs

    for n in 1 2; do
        before=$(on "$n" "systemctl show --property InvocationID,ActiveState ${units[n]}")
        on "$n" "kill -KILL $(worker "$n"); ls /mnt/cairn/locked$n > /dev/null; mkdir /mnt/cairn/after$n"
        [ "$(on "$n" "systemctl show --property InvocationID,ActiveState ${units[n]}")" = "$before" ] ||
            fail "host$n: the unit ends with its worker"
    done
}

# Runs commands on host $1 with the credential of its master.
as_master() { on "$1" "export CAIRN_CLUSTER=/var/lib/cairn/master/credential.toml; $2"; }

lose_master() { on "$1" 'systemctl disable --now cairn-master cairn-backup.timer; systemctl stop cairn-backup; rm -r /var/lib/cairn/master'; }

newest_backup() { find "$dir/backups" -name 'cairn-*' | sort | tail -n 1; }

# Schedules backups by the manual, but every few seconds. They must outlive the first master and a full disk.
check_backups() {
    local n before
    for n in 1 2 3; do
        on "$n" 'echo "OPTIONS=--every 4s --keep 3" > /etc/cairn/backup.env
            mkdir /etc/systemd/system/cairn-backup.timer.d
            printf "[Timer]\nOnCalendar=*:*:0/2\nRandomizedDelaySec=0\nAccuracySec=100ms\n" > /etc/systemd/system/cairn-backup.timer.d/test.conf
            systemctl daemon-reload'
        on "$n" "$(section 'Back up each day' docs/backup.md)"
    done
    on 2 'cp /var/lib/cairn/master/credential.toml /root'
    lose_master 1
    as_master 2 'echo after the first master | cairn put - /after-the-loss'
    within 60 sh -c '[ "$(grep -l after-the-loss "$0"/cairn-* | wc -l) $(ls "$0" | wc -l)" = "3 3" ]' "$dir/backups"

    # A backup that is under way can still free the space of an older one.
    within 60 as_master 2 'cat /dev/zero >> /var/backups/cairn/filler || true; { cairn admin health || true; } | grep -q BACKUP_LATE'
    on 2 'journalctl -u cairn-backup | grep "No space left" > /dev/null
        backups=(/var/backups/cairn/cairn-*)
        [ "${#backups[@]}" = 3 ]
        for file in "${backups[@]}"; do cairn admin backup --check "$file"; done'
    before=$(newest_backup)
    rm "$dir/backups/filler"
    within 60 as_master 2 '{ cairn admin health || true; } > /run/health; grep -q MASTER_DOWN /run/health && ! grep BACKUP_LATE /run/health'
    [ "$(newest_backup)" != "$before" ] || fail 'health is content without a new backup'
}

check_restore() {
    local backup cluster
    lose_master 2
    lose_master 3
    backup=$(basename "$(newest_backup)")
    cp "$dir/host2/root/root/credential.toml" "$dir/host1/root/root/"
    cluster=$(sed -n 's/^cluster = //p' "$dir/host1/root/root/credential.toml")
    on 1 "cd /root; $(section 'Create one master' docs/backup.md |
        sed -e "s/\"5ca1ab1e0ddba11e\"/$cluster/" -e "s|/backup/cairn-2026-12-20|/var/backups/cairn/$backup|")"
    within 60 as_master 1 '[ "$(cairn cat /after-the-loss)" = "after the first master" ]'
    as_master 1 'seq --format %08.0f "$(cat /run/appended)" | cmp - <(cairn cat /load)'
}

test_in_namespaces() {
    local n token said before writer nspawn=() programs=()
    # For the names of `ip netns`, and locks of systemd-nspawn.
    mount -t tmpfs tmpfs /run
    ip link set lo up
    ip link add switch type bridge
    ip link set switch up
    mkdir "$dir/backups"
    mount -t tmpfs -o size=16m tmpfs "$dir/backups"
    for n in 1 2 3; do start_host "$n"; done
    for n in 1 2 3; do within 60 on "$n" 'systemctl is-active multi-user.target'; done

    echo 'one machine, as an ordinary user'
    on 1 'useradd --create-home user && cd /home/user && runuser -u user -- env -u CAIRN_CLUSTER HOME=/home/user sh -ec "
        cairn up --detach --segment-bytes 33554432 --log-segment-bytes 8388608
        cairn put /usr/bin/cairn /hello
        cairn get /hello - | cmp - /usr/bin/cairn
        cairn down
        rm -r cairn-data"
        test -s /usr/share/man/man1/cairn-mount.1.gz
        command -v mount.cairn umount.fuse.cairn > /dev/null'

    echo 'three hosts, by docs/deploy.md'
    said=$(deploy 1 Masters 'The first master')
    token=$(grep '^10\.0\.0\.1:7000/' <<< "$said") || fail "no token: $said"
    for n in 2 3; do deploy "$n" Masters 'The other masters'; done
    for n in 1 2 3; do deploy "$n" Chunkservers; done
    within 120 on 1 "$all_servers"
    for n in 1 2 3; do
        on "$n" '[ "$(ls -l /proc/[0-9]*/fd 2> /dev/null | grep -c io_uring)" -gt 0 ]' || fail "host$n: the unit forbids io_uring"
    done

    echo 'a client, with the units of the examples'
    on 1 'cd /root && cairn admin client add web1'
    cp "$dir/host1/root/root/web1.toml" "$dir/host2/root/etc/cairn/"
    section 'On the client' | on 2 'source /dev/stdin; cairn cat /hostname | cmp - /etc/hostname'
    if [ -w /dev/fuse ]; then
        start_mounts
        start_programs
    fi

    echo 'upgrade under load'
    load &
    writer=$!
    for n in 1 2 3; do
        before=$(servers "$n")
        on "$n" 'dpkg --install /root/2.deb; needrestart -l -r a' 2>&1 | tee "$dir/upgrade$n"
        [ "$(servers "$n")" = "$before" ] || fail "host$n: the upgrade restarts servers"
    done
    [ ! -w /dev/fuse ] || check_mounts
    for n in 1 2 3; do
        on "$n" 'systemctl restart cairn-master'
        within 60 on 1 'cairn admin status'
    done
    for n in 1 2 3; do
        on "$n" 'systemctl restart cairn-chunkserver'
        within 60 on 1 "$all_servers"
        on 1 'timeout 300 cairn admin repair --wait'
    done
    # Keepers run the old binary until they end.
    for n in 1 2; do
        [ ! -w /dev/fuse ] || on "$n" "systemctl restart ${units[n]}; test -s /mnt/cairn/hostname"
    done
    for n in 1 2 3; do
        on "$n" '! ls -l /proc/[0-9]*/exe 2> /dev/null | grep "cairn (deleted)"' || fail "host$n: the old binary still runs"
    done
    on 1 'touch /run/stop'
    wait "$writer" || fail 'a command failed during the upgrade'
    on 1 'seq --format %08.0f "$(cat /run/appended)" | cmp - <(cairn cat /load); echo "$(cat /run/appended) records"'

    echo 'an S3 gateway, with its unit'
    on 1 'cd /root && cairn admin client add gw3 --gateway'
    cp "$dir/host1/root/root/gw3.toml" "$dir/host3/root/root/"
    on 3 'install -o cairn -g cairn -m 600 /root/gw3.toml /var/lib/cairn/s3.toml
        echo "OPTIONS=--listen 127.0.0.1:9001 --trash" > /etc/cairn/s3.env
        systemctl enable --now cairn-s3
        exec 3<> /dev/tcp/127.0.0.1/9001
        printf "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n" >&3
        grep -q AccessDenied <&3'

    echo 'a mirror, with its unit'
    on 1 'cd /root && cairn admin client add mirror && cairn put /etc/passwd /original/file'
    cp "$dir/host1/root/root/mirror.toml" "$dir/host3/root/root/"
    on 3 'install -o cairn -g cairn -m 600 /root/mirror.toml /var/lib/cairn/
        echo "OPTIONS=/original /mirrored --every 1h" > /etc/cairn/mirror-test.env
        systemctl enable --now cairn-mirror@test'
    on 1 'timeout 60 sh -c "until cairn mirror verify /original /mirrored; do sleep 0.5; done"'

    echo 'removal'
    on 3 'dpkg --purge cairn
        [ "$(systemctl is-active cairn-s3 || true)" = inactive ]
        if pidof cairn; then false; fi
        test -e /etc/cairn/master.toml
        test -e /var/lib/cairn/master/credential.toml
        test -e /srv/disk1/cairn/credential.toml'
    on 1 'seq --format %08.0f "$(cat /run/appended)" | cmp - <(cairn cat /load)'
    on 3 'dpkg --install /root/2.deb && systemctl enable --now cairn-master cairn-chunkserver'
    within 60 on 1 "$all_servers"

    echo 'backups, by docs/backup.md'
    check_backups
    check_restore
    echo 'all is well'
}

run_test ops/packages/test-deb.sh "$@"
