#!/bin/bash
# Builds a release in a directory that is new or empty: the archive, the Debian packages, the Python wheel, and
# SHA256SUMS. test-release.sh checks the result.
#
#   ops/packages/release.sh [--tag TAG] DIRECTORY
#
#   --tag v0.2.0       refuse unless the source has this version, and no changes that are not committed
#   CAIRN=FILE         pack this binary instead of a new build
#   WHEEL_PROFILE=dev  Cargo's profile for the wheel; by default release
#   COMPRESSION=none   for tests: do not compress the Debian packages, and the archive only a little
#   DEBEMAIL, DEBFULLNAME  as in deb.sh
#
# The files appear only when all are made, and SHA256SUMS is the last. Binary and wheel must not need a newer glibc than
# docs/deploy.md states.
set -euo pipefail
umask 022
export LC_ALL=C

fail() {
    echo "release.sh: $*" >&2
    exit 1
}

usage='Usage: ops/packages/release.sh [--tag TAG] DIRECTORY'
tag='' out=''
while (($#)); do
    case $1 in
        -h | --help) sed -n '2,/^set /s/^# \?//p' "$0"; exit ;;
        --tag)
            [ -n "${2:-}" ] || fail "--tag has no value. Give the name of the tag, such as v1.2.3."
            tag=$2
            shift
            ;;
        -*) fail "$1 is not an option. $usage" ;;
        *)
            [ -z "$out" ] || fail "$1 is a second directory, after $out. $usage"
            out=$1
            ;;
    esac
    shift
done
[ -n "$out" ] || fail "The directory for the release is missing. $usage"
out=$(realpath -m "$out")
binary=${CAIRN:+$(realpath -m "$CAIRN")}
cd "$(dirname "$0")/../.."
# shellcheck source=ops/packages/contents.sh
. ops/packages/contents.sh

check_versions() {
    local wheel
    # Cargo, dpkg and pip each spell and order the versions of prereleases in their own way.
    [[ $version =~ ^[0-9]+\.[0-9]+\.[0-9]+$ ]] ||
        fail "Cargo.toml has version '$version', which is not three numbers. Set a version such as 1.2.3."
    wheel=$(version_in client/python/Cargo.toml)
    [ "$wheel" = "$version" ] ||
        fail "client/python/Cargo.toml has version $wheel, but Cargo.toml has $version. Set the same version in both."
    [[ $stated_glibc =~ ^[0-9]+\.[0-9]+$ ]] ||
        fail "docs/deploy.md does not state the oldest glibc exactly once." \
            "Give its table of requirements one row that begins with '| glibc | X.Y or later'."
}

check_tag() {
    local tagged changed
    [ "$tag" = "v$version" ] ||
        fail "The tag $tag does not match version $version in Cargo.toml. Use the tag v$version, or change the version."
    [ -e .git ] || return 0
    changed=$(git diff --name-only HEAD) || fail "git cannot compare $PWD with its commit. Do what git says above."
    [ -z "$changed" ] ||
        fail "${changed%%$'\n'*} has changes that are not committed, so this is not the source of $tag. Commit or undo them."
    # A release can be tried before its tag exists.
    tagged=$(git rev-parse --quiet --verify "refs/tags/$tag^{commit}") || return 0
    [ "$tagged" = "$(git rev-parse HEAD)" ] ||
        fail "The tag $tag names commit ${tagged:0:8}, which is not the one that is checked out. Run: git checkout $tag"
}

check_tools() {
    local tool
    command -v cargo > /dev/null || fail "cargo is not on the PATH. Install Rust."
    for tool in cc:gcc readelf:binutils objcopy:binutils dpkg-deb:dpkg python3:python3-venv; do
        command -v "${tool%:*}" > /dev/null || fail "${tool%:*} is not on the PATH. Install the Debian package ${tool#*:}."
    done
    python3 -c 'import ensurepip' 2> /dev/null ||
        fail "python3 cannot make virtual environments. Install the Debian package python3-venv."
}

# Prints that $1 needs glibc $2, and fails if the manual promises an older one.
check_glibc() {
    echo "$1 needs glibc $2 or later. The manual states $stated_glibc."
    printf '%s\n' "$2" "$stated_glibc" | sort --version-sort --check=quiet ||
        fail "$1 needs glibc $2, but docs/deploy.md states $stated_glibc." \
            "Build on a system with an older glibc, such as Debian 12, or raise the version on that page."
}

check_binary() {
    local said glibc sources source remedy='Build it again, or unset CAIRN.'
    [[ -f $binary && -x $binary ]] || fail "$binary is not an executable file. Set CAIRN to the binary, or unset it."
    glibc=$(glibc_of "$binary" 2> /dev/null) || glibc=''
    [ -n "$glibc" ] || fail "$binary is not a binary that uses glibc. Set CAIRN to a build of Cairn, or unset it."
    check_glibc "$binary" "$glibc"
    said=$("$binary" --version 2>&1) || fail "$binary does not run on this machine: $said. $remedy"
    [ "${said%+*}" = "cairn $version" ] || fail "$binary is '${said%%$'\n'*}', but Cargo.toml has cairn $version. $remedy"
    # `cargo build` lists the sources of a binary beside it, as a rule for make.
    [ -f "$binary.d" ] || return 0
    # shellcheck disable=SC2162 # A backslash protects a space in a name.
    read -a sources < "$binary.d"
    for source in "${sources[@]:1}"; do
        [ ! "$source" -nt "$binary" ] || fail "$binary is older than its source $source. $remedy"
    done
}

make_wheel() {
    local wheel
    client/python/wheel.sh "$work/files"
    wheel=$(basename "$work"/files/*.whl)
    # maturin takes this part of the name from the versioned symbols of the library.
    [[ $wheel =~ ^cairnfs-"$version"-.*-manylinux_([0-9]+)_([0-9]+)_ ]] ||
        fail "$wheel is not a manylinux wheel of version $version. See what maturin says above, and build on Debian 12."
    check_glibc "$wheel" "${BASH_REMATCH[1]}.${BASH_REMATCH[2]}"
}

# The folder in the archive has the layout of /usr/local.
make_archive() {
    local name level=9
    name=cairn-$version-$(uname -m)-linux
    [ "${COMPRESSION:-}" != none ] || level=1
    write_contents "$binary" "$work/$name" /usr/local
    install -m 644 LICENSE "$work/$name/share/doc/cairn"
    tar --create --sort=name --owner=0 --group=0 --numeric-owner --mode=g-s --mtime="@$SOURCE_DATE_EPOCH" \
        --directory "$work" "$name" | gzip "-${level}n" > "$work/files/$name.tar.gz"
}

version=$(version_in Cargo.toml)
stated_glibc=$(sed -n 's/^| glibc | \([0-9.]*\) or later.*/\1/p' docs/deploy.md)
check_versions
[ -z "$tag" ] || check_tag
check_tools
[[ ! -e $out || -d $out ]] || fail "$out is not a directory. Name a directory that is new or empty."
[[ ! -e $out || -z $(ls -A "$out") ]] ||
    fail "$out is not empty, and its files would pass for a part of this release. Delete it, or name another directory."
[ -z "$binary" ] || check_binary

work=$out/.partial
{ mkdir -p "$out" && mkdir "$work"; } || fail "$out cannot be written. Name another directory."
trap 'rm -rf "$work"; [ -e "$out/SHA256SUMS" ] || echo "release.sh: No release was made in $out." >&2' EXIT
mkdir "$work/files"

if [ -z "$binary" ]; then
    binary=$(build_binary "$version")
    check_binary
fi
# A build that runs meanwhile must not give the archive and the package different binaries.
cp "$binary" "$work/cairn"
binary=$work/cairn

make_wheel
make_archive
CAIRN=$binary VERSION=$version ops/packages/deb.sh "$work/files" > /dev/null
(cd "$work/files" && sha256sum -- * > ../SHA256SUMS)
mv "$work"/files/* "$work/SHA256SUMS" "$out"
echo "Cairn $version is in $out:"
cat "$out/SHA256SUMS"
