# shellcheck shell=bash
# For tests that need a fresh Debian, and servers that end with the test. Other scripts read this file.

fail() {
    echo "$*" >&2
    exit 1
}

# Repeats a command until it succeeds, for at most so many seconds.
within() {
    local seconds=$1 end=$((SECONDS + $1)) said
    shift
    until said=$("$@" 2>&1); do
        [ "$SECONDS" -lt "$end" ] || fail "not within $seconds s: $*: $said"
        sleep 1
    done
}

# Prints the commands in section $1 of page $2, by default docs/deploy.md. Its configuration files become commands that write them.
section() {
    awk -v title="$1" '
        /^```/ && language { if (wanted && language == "toml") print "EOF"; language = ""; next }
        /^```/ { language = substr($0, 4); if (wanted && language == "toml") print "cat > " file " <<\"EOF\""; next }
        language { if (wanted && language ~ /^(sh|toml)$/) print; next }
        /^##/ { heading = $0; sub(/^#+ /, "", heading); wanted = heading == title }
        match($0, /`[^`]*\.toml`/) { file = substr($0, RSTART + 1, RLENGTH - 2) }
    ' "${2:-docs/deploy.md}"
}

# Makes a minimal Debian in directory $1. It has release $2, by default that of this machine, because the binary needs its
# glibc. It is in memory, since some file systems take long to delete so many files. MIRROR names another source than that
# of mmdebstrap.
#
# The first test leaves a copy in target/debian-roots, which the others unpack. The copy is used for six hours, since its
# lists of packages go out of date.
make_debian() {
    local release=${2:-$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)} command copy
    command=(mmdebstrap --quiet --mode=root --variant=minbase --skip=cleanup/apt/lists "$release")
    copy=target/debian-roots/$release-$(cksum <<< "${command[*]} ${MIRROR:-}" | cut -d ' ' -f 1).tar
    mkdir -p "$1" "${copy%/*}"
    mount -t tmpfs -o mode=755 tmpfs "$1"
    (
        flock 9
        if [ -n "$(find "$copy" -mmin -360 2> /dev/null)" ]; then
            tar --extract --numeric-owner --file "$copy" --directory "$1"
        else
            "${command[@]}" "$1" ${MIRROR:+"$MIRROR"} 9>&-
            tar --create --numeric-owner --one-file-system --file "$copy.partial" --directory "$1" .
            mv "$copy.partial" "$copy"
        fi
    ) 9> "$copy.lock"
}

# Runs a command in such a directory. Processes that it leaves behind are ended.
in_debian() {
    # shellcheck disable=SC2016 # The inner shell expands these.
    unshare --mount --pid --fork --kill-child \
        sh -c 'mount -t proc proc "$0/proc" && mount --rbind /dev "$0/dev" && exec chroot "$0" "$@"' "$@"
}

# Runs a script in namespaces of its own, without a network. When it ends, the kernel ends all of its processes, and
# removes its mounts and networks.
isolated() {
    unshare --mount --net --pid --fork --kill-child --mount-proc "$@"
}

# Runs a test: first the function `prepare` of script $1 with the network, then its function `test_in_namespaces` without.
# They get a directory in $dir, and a name for control groups in $group. The script passes its own arguments on.
run_test() {
    local script=$1 part=${2:-}
    dir=${3:-} group=${4:-}
    case $part in
        '')
            dir=$(mktemp -d)
            group=cairn-test-$$
            # Control groups outlive the processes in them.
            trap 'find /sys/fs/cgroup -depth -type d -path "*/$group*" -exec rmdir {} + ; rm -rf --one-file-system "$dir"' EXIT
            # Mounts end with the test.
            unshare --mount bash "$script" with-network "$dir" "$group"
            ;;
        with-network)
            prepare
            isolated bash "$script" isolated "$dir" "$group"
            ;;
        isolated) test_in_namespaces ;;
    esac
}
