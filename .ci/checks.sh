# shellcheck shell=bash
# The environment and the functions for the commands of checks.toml. They run in the top directory, with `set -e`.

export RUST_BACKTRACE=0 CAIRN_NO_SKIPS=1 CAIRN=$PWD/target/debug/cairn CAIRN_CSI=$PWD/target/csi/debug/cairn-csi
# Nothing is built a second time here.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
# Checks run side by side, so they need no further threads to keep the cores busy.
RUST_TEST_THREADS=$(nproc)
export RUST_TEST_THREADS
# Huge pages for the compiler's allocator. In a virtual machine, they save about a tenth of its time.
export MALLOC_CONF=thp:always,metadata_thp:always
# The directory outlives this checkout, and some tools record their path.
tools=$(realpath -m target/tools)
# The commit of the last release, and its program.
last_release=$(cat tests/suites/upgrade/LAST_RELEASE)
released=$tools/cairn-$last_release

# Without `cargo build`, and without `-p`: these choose other features of some packages, which would then be built twice.
cargo_test() { cargo test --config .ci/profile.toml --no-fail-fast "$@"; }

# Runs test programs through a script of this directory, which may have options.
cargo_test_by() {
    local runner="'$PWD/.ci/${1// /\', \'}'"
    cargo_test --config "target.'cfg(unix)'.runner = [$runner]" "${@:2}"
}

nextest() { conda_tool cargo-nextest 0.9.132 nextest run --config .ci/profile.toml "$@"; }

# Installs packages of Debian. The tests start servers themselves, in networks of their own, so Debian must start none.
debian() (
    local policy=/usr/sbin/policy-rc.d
    exec 9> target/ci/apt.lock
    flock 9
    [ "$(dpkg-query --show --showformat '${db:Status-Status}\n' "${@%=*}" 2>&1 | sort -u)" != installed ] || return 0
    if [ ! -e $policy ]; then
        trap 'rm /usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\nexit 101\n' | install /dev/stdin $policy
    fi
    [ -x /usr/sbin/sshd ] || install -D -m 644 /dev/null /etc/ssh/sshd_not_to_be_run
    apt-get update -q
    DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends --no-upgrade "$@"
)

# The packages of QEMU must all have one version. If qemu-utils is from backports, apt would remove it, so it gets that version, too.
install_qemu() (
    local version packages=(qemu-system-x86)
    ! command -v qemu-system-x86_64 || return 0
    exec 9> target/ci/apt.lock
    flock 9
    apt-get update -q
    version=$(LC_ALL=C apt-cache policy qemu-system-x86 | sed -n 's/^ *Candidate: //p')
    ! command -v qemu-img || packages+=("qemu-utils=$version")
    apt-get install -q -y --no-install-recommends --allow-downgrades "${packages[@]}"
)

# Runs a program of conda-forge, at this version. It is installed into target/tools first.
conda_tool() {
    local name=$1 version=$2 prefix=$tools/$1-$2
    if [ ! -x "$prefix/bin/$name" ]; then
        command -v micromamba > /dev/null || { echo "$name is installed by micromamba: put that into PATH" >&2; return 1; }
        flock target/ci/conda.lock micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$name=$version" || return 1
    fi
    "$prefix/bin/$name" "${@:3}"
}

# Builds the last release from its commit, once for each machine. It begins with the dependencies of the present build;
# the example makes cargo choose the same features for them.
build_last_release() {
    local source=target/last-release
    [ ! -x "$released" ] || return 0
    rm -rf $source
    mkdir -p $source/target
    git -c safe.directory="$PWD" archive "$last_release" | tar --extract --touch --directory $source
    cp --archive target/debug $source/target
    cp .ci/profile.toml $source/.ci
    (cd $source && cargo build --locked --config .ci/profile.toml --config=profile.dev.package.{chunkserver-core,common-net,master,master-core,sim}.opt-level=0 \
        --bin cairn --example released-17fd450)
    $source/target/debug/cairn --version | grep "+$last_release$"
    cp $source/target/debug/cairn "$released.partial"
    mv "$released.partial" "$released"
    rm -rf $source
}

# Installs the last commit as `cargo install --git` does, with the newest dependencies instead of those of the lock file,
# and stores a file. Nothing is optimised. Cargo gets a clone, since it refuses a repository of another user.
install_unlocked() {
    local dir=$PWD/target/unlocked
    rm -rf "$dir"
    git init --quiet --bare --initial-branch main "$dir/source"
    git -c safe.directory="$PWD" push --quiet "$dir/source" HEAD:refs/heads/main
    RUSTFLAGS='-C opt-level=0' cargo install --debug --git "file://$dir/source" --root "$dir" --target-dir "$dir/target" cairn
    PATH=$dir/bin:$PATH .ci/isolated bash -eo pipefail <<'END'
cd "$TMPDIR"
head -c 1M /dev/urandom > file
cairn up --detach --segment-bytes 16MiB --log-segment-bytes 8MiB
cairn put file /file
cairn get /file - | cmp - file
cairn down
echo stored and verified
END
    rm -rf "$dir"
}

site() {
    conda_tool mdbook 0.5.2 --version
    conda_tool lychee 0.23.0 --version
    PATH=$tools/mdbook-0.5.2/bin:$tools/lychee-0.23.0/bin:$PATH docs/site.sh
}

cargo_deny() { conda_tool cargo-deny 0.19.0 --workspace "$@"; }

# Uses the present database of RustSec, or else the copy of an earlier run.
advisories() {
    if ! cargo_deny fetch db && ! compgen -G "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs/*/crates"; then
        echo "the database of advisories cannot be fetched, and this machine has no copy"
        return 77
    fi
    cargo_deny check --disable-fetch advisories
}

# Checks the Python programs that have types. Earlier ones have none.
typed_python() {
    local bin=$tools/python/bin
    local folder folders=(tests/suites/{backups,kernels,upgrade,mount/{crash_order,databases,locked_files,refusals,restarts,safeguards}})
    local peers=(bench/peers/{hard_disks,limited_links,mirror,objects,trees,shared_tree}.py)
    [ -x "$bin/pip" ] || python3 -m venv "$tools/python"
    "$bin/pip" install -q ruff==0.17.9 mypy==2.5.0
    "$bin/ruff" check "${folders[@]}" "${peers[@]}" .ci ops/kubernetes tests/{harness,suites/{mount/run.py,s3,sharing}} client/python
    "$bin/mypy" --strict "${peers[@]}"
    local -x MYPYPATH=tests
    "$bin/mypy" --strict .ci/runner/main.py tests/harness tests/suites/mount/run.py
    # One folder at a time, since their modules have the same names.
    for folder in "${folders[@]}"; do "$bin/mypy" --strict "$folder"/*.py; done
    # boto3 has no types.
    "$bin/mypy" --strict --ignore-missing-imports tests/suites/s3/{browser,checksums,programs,proxy,sdk}.py
}

# Checks the alerts, and that Prometheus can read the dashboard's expressions.
monitoring() {
    local promtool=$PWD/target/tools/prometheus/usr/bin/promtool expressions=$PWD/target/ci/dashboard.yml
    if [ ! -x "$promtool" ]; then
        # The package is only unpacked, since its installation would start a server.
        mkdir -p target/tools/prometheus
        flock target/ci/apt.lock sh -c 'apt-get update -q && cd target/tools && apt-get download -q prometheus'
        (cd target/tools && dpkg-deb -x prometheus_*.deb prometheus) || return 1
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
