# shellcheck shell=bash
# The checks of .ci/run that are more than one command. They run in the top directory.

# Runs a program of conda-forge, at this version. It is installed into target/tools first.
conda_tool() {
    local name=$1 version=$2 prefix=$PWD/target/tools/$1-$2
    if [ ! -x "$prefix/bin/$name" ]; then
        command -v micromamba > /dev/null || { echo "$name is installed by micromamba: put that into PATH" >&2; return 1; }
        micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$name=$version" || return 1
    fi
    "$prefix/bin/$name" "${@:3}"
}

site() {
    conda_tool mdbook 0.5.2 --version && conda_tool lychee 0.23.0 --version || return 1
    PATH=$PWD/target/tools/mdbook-0.5.2/bin:$PWD/target/tools/lychee-0.23.0/bin:$PATH docs/site.sh
}

# Runs programs on a mount, as `ops/suites/mount/programs.sh` does, except those that take minutes. With ERASURE=4+2, all
# files are coded at once.
programs() {
    local dir strict remount servers=3 rc=0 cairn=$PWD/target/debug/cairn
    dir=$(mktemp -d)
    mkdir "$dir"/{mnt,other,spare,strict,strict.too}
    [ -z "${ERASURE:-}" ] || servers=7
    "$cairn" up --detach --dir "$dir/c" --chunkservers $servers --s3 127.0.0.1:0 || return 1
    local -x AWS_ENDPOINT_URL AWS_REGION AWS_DEFAULT_REGION AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY
    # shellcheck source=/dev/null
    . "$dir/c/gateway/env" || return 1
    "$cairn" --cluster "$dir/c" mount --detach --allow-other --log "$dir/log" "$dir/mnt" || return 1
    "$cairn" --cluster "$dir/c" mount --detach --allow-other --log "$dir/log.other" "$dir/other" || return 1
    for strict in "$dir"/strict{,.too}; do
        "$cairn" --cluster "$dir/c" mount --detach --strict --allow-other --log "$dir/log.${strict##*/}" "$strict" || return 1
    done
    remount="'$cairn' --cluster '$dir/c' mount --detach --allow-other --log '$dir/log.spare' '$dir/spare'"
    bash -c "$remount" && mkdir "$dir/mnt/full" && "$cairn" --cluster "$dir/c" admin quota /full --bytes 4MiB || return 1
    if [ -n "${ERASURE:-}" ]; then
        local -x CODED="'$cairn' --cluster '$dir/c'"
        "$cairn" --cluster "$dir/c" admin policy / --erasure "$ERASURE" --after 0 || return 1
    fi
    chmod 755 "$dir" "$dir/mnt"
    S3=$AWS_ENDPOINT_URL FULL=$dir/mnt/full SPARE=$dir/spare REMOUNT="umount -l '$dir/spare'; $remount" \
        ALIKE_SEEDS=1 SHARED_SEEDS=${SHARED_SEEDS:-1} OTHER=$dir/other STRICT="$dir/strict $dir/strict.too" TOOLS=$PWD/target/tools/bin \
        ops/suites/mount/programs.sh "$dir/mnt" "$@" || rc=1
    umount "$dir"/{mnt,other,spare,strict,strict.too} && "$cairn" down --dir "$dir/c" && rm -rf "$dir" || rc=1
    return $rc
}

# Kills a mount while programs change files. No name may be missing whose change had returned; with write-behind, only the last
# changes, with bytes and modes. (Without it, the mode of a new file is sent a little later than its name.) The limit is higher
# than the second that the manual promises, since the servers here can stall for longer.
prefix() {
    local dir mount option check seed rc=0 cairn=$PWD/target/debug/cairn
    dir=$(mktemp -d)
    ops/suites/mount/crash_order/run.py "$dir" --self-test || return 1
    "$cairn" up --detach --dir "$dir/c" --chunkservers 3 || return 1
    for option in "--threads 1" --write-behind; do
        [ "$option" = --write-behind ] && check=(--limit 20) || check=(--limit 0 --names-only)
        mkdir "$dir/mnt"
        mount="'$cairn' --cluster '$dir/c' mount --detach --log '$dir/log' $option '$dir/mnt'"
        bash -c "$mount" || return 1
        for seed in $RANDOM $RANDOM $RANDOM; do
            ops/suites/mount/crash_order/run.py "$dir/mnt" --seed "$seed" "${check[@]}" --pid "$(pgrep --oldest -f "mount .*--log $dir/log")" \
                --remount "umount -l '$dir/mnt'; $mount" || { rc=1; break; }
        done
        umount "$dir/mnt" && rmdir "$dir/mnt" || rc=1
    done
    "$cairn" down --dir "$dir/c" && rm -rf "$dir" || rc=1
    return $rc
}

# Restarts the worker of a mount, or kills it, while programs use it. COUNT and NAMES make the runs longer.
restarts() {
    local dir run rc=0 cairn=${CAIRN:-$PWD/target/debug/cairn}
    dir=$(mktemp -d)
    mkdir "$dir"/{mnt,other}
    "$cairn" up --detach --dir "$dir/c" --chunkservers 3 || return 1
    "$cairn" --cluster "$dir/c" mount --detach --log "$dir/log.other" "$dir/other" || return 1
    for run in "restart --threads=2" "restart --write-behind" "kill --threads=1"; do
        "$cairn" --cluster "$dir/c" mount --detach --log "$dir/log" "${run#* }" "$dir/mnt" || return 1
        ops/suites/mount/restarts/run.py "${run% *}" "${COUNT:-8}" "$dir/mnt" "$dir/other" --cairn "$cairn" --names "${NAMES:-1500}" || rc=1
        umount "$dir/mnt" || rc=1
    done
    umount "$dir/other" && "$cairn" down --dir "$dir/c" && rm -rf "$dir" || rc=1
    return $rc
}

# Runs random programs whose calls are refused, in each mode of a mount. Stalls are left out, since each outlasts a lock's lease.
refusals() {
    local mode troubles=(full quota move trash crash lock snapshot rights)
    for mode in "" --strict --write-behind; do
        ops/suites/mount/refusals/run.py --seed 1 --steps 200 --troubles "${troubles[@]}" ${mode:+"$mode"} || return 1
    done
}

# Checks the Python programs that have types. Earlier ones have none.
typed_python() {
    local tools=$PWD/target/tools/python
    local folder folders=(ops/suites/{kernels,mount/{crash_order,databases,locked_files,refusals,restarts}}) peers=(bench/peers/{mirror,objects,trees,shared_tree}.py)
    [ -x "$tools/bin/mypy" ] || { python3 -m venv "$tools" && "$tools/bin/pip" install -q ruff==0.17.8 mypy==2.5.0; } || return 1
    "$tools/bin/ruff" check "${folders[@]}" "${peers[@]}" ops/{kubernetes,suites/{s3,sharing}} client/python && "$tools/bin/mypy" --strict "${peers[@]}" || return 1
    # One folder at a time, since their modules have the same names. Some import the cluster of the S3 suite.
    for folder in "${folders[@]}"; do MYPYPATH=ops/suites/s3 "$tools/bin/mypy" --strict "$folder"/*.py || return 1; done
    # boto3 has no types.
    "$tools/bin/mypy" --strict --ignore-missing-imports ops/suites/s3/{browser,checksums,cluster,programs,proxy,sdk,wire}.py
}

# Checks the alerts, and that Prometheus can read the dashboard's expressions.
monitoring() {
    local promtool=$PWD/target/tools/prometheus/usr/bin/promtool expressions=$PWD/target/ci/dashboard.yml
    if [ ! -x "$promtool" ]; then
        # The package is only unpacked, since its installation would start a server.
        mkdir -p target/tools/prometheus
        (cd target/tools && apt-get update -q && apt-get download -q prometheus && dpkg-deb -x prometheus_*.deb prometheus) || return 1
    fi
    "$promtool" check rules ops/monitoring/alerts.yml && "$promtool" test rules ops/monitoring/alerts_test.yml || return 1
    # A text in JSON is one in YAML, too.
    {
        echo 'groups: [{name: dashboard, rules: ['
        sed -n 's/^ *"expr": \(".*"\),\{0,1\}$/\1/p' ops/monitoring/dashboard.json | awk '{ print "{record: panel_" NR ", expr: " $0 "}," }'
        echo ']}]'
    } > "$expressions"
    "$promtool" check rules "$expressions"
}

# The build script must find the same commit in a checkout and in an archive of it, which has no git.
commit_of_builds() {
    local dir=$PWD/target/ci/archive source
    rm -rf "$dir" && mkdir "$dir" && git archive HEAD cli/COMMIT | tar -x -C "$dir" || return 1
    rustc --edition 2024 -o "$dir/build" cli/build.rs || return 1
    for source in cli "$dir/cli"; do
        (cd "$source" && "$dir/build") | grep "CAIRN_COMMIT=$(git rev-parse HEAD | cut -c -8)$" || return 1
    done
}
