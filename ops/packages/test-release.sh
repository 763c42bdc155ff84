#!/bin/bash
# Tests a release: compares the checksums, looks into the archive and the Debian package, and then uses a Debian 12
# without Rust. There an ordinary user unpacks the archive and runs the example of the README, root installs it by the
# commands of docs/deploy.md, and pip installs the wheel.
#
# Needs root, mmdebstrap, iproute2, pip, and the network for apt and pip. MIRROR names a Debian mirror.
#
#   ops/packages/test-release.sh [DIRECTORY]
#
# Without a directory it builds a release first, and takes the variables of release.sh.
#
# shellcheck disable=SC2016 # The shells in that Debian expand these variables.
set -euo pipefail
umask 022
# `run_test` starts this script again, with arguments of its own.
if [ ! -v CAIRN_TESTED_RELEASE ]; then
    [[ $# -le 1 && ${1-.} = [^-]* ]] || { echo 'Usage: ops/packages/test-release.sh [DIRECTORY]' >&2; exit 1; }
    export CAIRN_TESTED_RELEASE=${1:+$(realpath -m "$1")} CAIRN=${CAIRN:+$(realpath -m "$CAIRN")}
    set --
fi
cd "$(dirname "$0")/../.."
# shellcheck source=ops/packages/isolated.sh
. ops/packages/isolated.sh

# Finds the files of the release, and its version.
find_files() {
    release=${CAIRN_TESTED_RELEASE:-$dir/release}
    [ -f "$release/SHA256SUMS" ] || fail "$release has no SHA256SUMS, so it is not a whole release. Make one with release.sh."
    archive=$(only "cairn-*-$(uname -m)-linux.tar.gz")
    folder=$(basename "$archive" .tar.gz)
    version=$(cut -d - -f 2 <<< "$folder")
    package=$(only "cairn_${version}_*.deb")
    wheel=$(only "cairnfs-$version-*.whl")
}

# Prints the one file of the release that matches a pattern.
only() {
    local found
    mapfile -t found < <(find "$release" -maxdepth 1 -name "$1")
    [ ${#found[@]} = 1 ] || fail "$release has ${#found[@]} files named $1 instead of one. Make it again with release.sh."
    echo "${found[0]}"
}

check_sums() {
    local unlisted
    (cd "$release" && sha256sum --check --strict --quiet SHA256SUMS) ||
        fail "The files in $release differ from SHA256SUMS. Copy or make the release again."
    unlisted=$(find "$release" -mindepth 1 -maxdepth 1 ! -name SHA256SUMS -printf '%f\n' |
        grep -vxFf <(cut -c 67- "$release/SHA256SUMS") || true)
    [ -z "$unlisted" ] || fail "SHA256SUMS in $release does not list: $unlisted. Make the release again."
}

check_contents() {
    local tree=$dir/unpacked/$folder file odd
    mkdir "$dir/unpacked"
    tar --extract --file "$archive" --directory "$dir/unpacked"
    [ "$(ls -A "$dir/unpacked")" = "$folder" ] || fail "$archive must have $folder as its only top folder."
    for file in bin/cairn lib/systemd/system/cairn-{master,chunkserver,s3}.service \
        share/man/{man1/cairn.1,man1/cairn-up.1,man1/cairn-admin-status.1,man8/mount.cairn.8}.gz \
        share/{bash-completion/completions/cairn,zsh/site-functions/_cairn,fish/vendor_completions.d/cairn.fish} \
        share/doc/cairn/{LICENSE,libraries.txt.gz,README.md,docs/deploy.md,examples/mnt-cairn.mount}; do
        [ -s "$tree/$file" ] || fail "$file is missing or empty in $archive."
    done
    # Root's tar keeps owners and modes.
    odd=$(find "$tree" ! -type l \( ! -user 0 -o ! -group 0 -o ! -perm 644 ! -perm 755 \) -printf '%P ')
    [ -z "$odd" ] || fail "In $archive, these do not belong to root with mode 644 or 755: $odd"

    [ "$(dpkg-deb --field "$package" Version)" = "$version" ] || fail "$package does not have version $version."
    dpkg-deb --extract "$package" "$dir/package"
    cmp "$dir/package/usr/bin/cairn" "$tree/bin/cairn" || fail "$package and $archive have different binaries."
}

# Makes two Debians, so that the libraries of Python cannot hide one that the binary lacks.
prepare() {
    [ -n "$CAIRN_TESTED_RELEASE" ] || ops/packages/release.sh "$dir/release"
    find_files
    echo 'checksums'
    check_sums
    echo 'contents'
    check_contents

    make_debian "$dir/debian" bookworm
    make_debian "$dir/python" bookworm
    in_debian "$dir/python" env DEBIAN_FRONTEND=noninteractive \
        apt-get install --yes --no-install-recommends python3 > "$dir/apt.log" 2>&1 || fail "$(cat "$dir/apt.log")"
    # The wheel, what it depends on, and pip itself, which runs from its wheel.
    python3 -m pip download --quiet --disable-pip-version-check --only-binary :all: --python-version 3.11 \
        --platform "$(basename "${wheel##*-}" .whl | cut -d . -f 1)" --dest "$dir/python/wheels" "$wheel" pip
}

# Runs commands in the Debian $1 as user $2, without the variables of this machine.
run_as() {
    in_debian "$dir/$1" /usr/sbin/runuser -u "$2" -- env -i HOME=/home/user PATH=/usr/local/bin:/usr/sbin:/usr/bin \
        folder="$folder" version="$version" bash -euo pipefail -c "trap 'echo \"failed: \$BASH_COMMAND\" >&2' ERR; cd; $3"
}

test_in_namespaces() {
    local root typed
    find_files
    ip link set lo up
    for root in debian python; do
        # On a disk, since the servers need O_DIRECT.
        mkdir "$dir/$root-home"
        mount --bind "$dir/$root-home" "$dir/$root/home"
        in_debian "$dir/$root" /usr/sbin/useradd --create-home user
        chmod 755 "$dir/$root/home/user"
    done
    install -m 644 "$archive" "$release/SHA256SUMS" "$dir/debian/home/user"

    echo 'the example of the README, as an ordinary user'
    run_as debian user '[ -z "$(command -v cargo rustc cc)" ]
        tar -xf "$folder.tar.gz"
        export PATH=$PWD/$folder/bin:$PATH
        [[ $(cairn --version) = "cairn $version+"?* ]]
        cairn up --detach
        cairn put "$folder/bin/cairn" /hello
        cairn get /hello - | cmp - "$folder/bin/cairn"
        echo stored and verified
        cairn down'

    echo 'installation by docs/deploy.md'
    typed=$(section 'From the archive')
    [ -n "$typed" ] || fail "docs/deploy.md has no commands under 'From the archive'. Give this script the new title."
    run_as debian root "$typed"
    run_as debian cairn '[[ $(cairn --version) = "cairn $version+"?* ]]
        for unit in /usr/local/lib/systemd/system/cairn-{master,chunkserver,s3}.service; do
            test -x "$(sed -n "s/^ExecStart=\([^ ]*\).*/\1/p" "$unit")"
        done'

    echo 'the wheel'
    run_as python user 'python3 "$(echo /wheels/pip-*.whl)/pip" install --quiet --no-index --find-links /wheels \
            --no-compile --target packages "cairnfs==$version"
        PYTHONPATH=packages python3 -c "import cairnfs, cairnfs._native, fsspec
assert fsspec.get_filesystem_class(\"cairn\") is cairnfs.CairnFileSystem"'
    echo 'all is well'
}

if [ $# = 0 ]; then
    [ "$EUID" = 0 ] || fail 'test-release.sh needs root, for mounts and namespaces. Run it with sudo.'
    for tool in mmdebstrap:mmdebstrap ip:iproute2 python3:python3-pip; do
        command -v "${tool%:*}" > /dev/null || fail "${tool%:*} is not on the PATH. Install the Debian package ${tool#*:}."
    done
    python3 -c 'import pip' 2> /dev/null || fail 'python3 has no pip. Install the Debian package python3-pip.'
fi
run_test ops/packages/test-release.sh "$@"
