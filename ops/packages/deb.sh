#!/bin/bash
# Builds the Debian packages `cairn` and `cairn-dbgsym` in a directory, by default target/debian.
#
# This needs only what a build of Cairn needs on Debian. cargo-deb would do the same, but takes minutes to compile.
#
#   ops/packages/deb.sh [DIRECTORY]
#
#   VERSION=0.2.0     version of the package; by default that of Cargo.toml and the time of the commit
#   CAIRN=FILE        package this binary instead of a new build
#   COMPRESSION=none  as in dpkg-deb(1); by default xz
#   DEBEMAIL, DEBFULLNAME  maintainer; by default the author of the commit
set -euo pipefail
umask 022
out=$(realpath -m "${1:-$(dirname "$0")/../../target/debian}")
binary=${CAIRN:+$(realpath "$CAIRN")}
cd "$(dirname "$0")/../.."

# The same commit makes the same package. A copy of the source without git counts as new.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2> /dev/null || date +%s)}
export SOURCE_DATE_EPOCH
version=${VERSION:-$(sed -n '/^version = /{s/.*"\(.*\)"/\1/p;q}' Cargo.toml)+$SOURCE_DATE_EPOCH}
if [ -z "$binary" ]; then
    CAIRN_VERSION=$version cargo build --profile dist -p cairn
    binary=${CARGO_TARGET_DIR:-target}/dist/cairn
fi
if [ -n "${DEBEMAIL:-}" ]; then
    maintainer="${DEBFULLNAME:-Cairn} <$DEBEMAIL>"
else
    maintainer=$(git log -1 --format='%an <%ae>' 2> /dev/null || echo "Cairn <root@$(hostname)>")
fi
architecture=$(dpkg --print-architecture)
build_id=$(readelf --notes "$binary" | sed -n 's/.*Build ID: //p')
glibc=$(readelf --version-info "$binary" | grep -o 'GLIBC_[0-9.]*' | sort --unique --version-sort | tail -n 1)

rm -rf "$out/cairn" "$out/cairn-dbgsym" "$out"/cairn{,-dbgsym}_*.deb

# Adds a file to the package `cairn`: its mode, its place there, and the file, by default standard input.
add() { install -D -m "$1" "${3:-/dev/stdin}" "$out/cairn/$2"; }
# The same, compressed.
add_gz() { gzip -9n | add 644 "$1"; }

# The texts and licences of all libraries in the binary.
libraries() {
    local name version dir
    cargo tree --prefix none --edges normal -p cairn --format '{p}' | grep -v ' (/' | sort --unique |
        while read -r name version _; do
            for dir in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$name-${version#v}"; do
                printf '\n======== %s %s\n\n' "$name" "${version#v}"
                find "$dir" -maxdepth 1 -type f -iregex '.*/\(licen[cs]e\|copying\|copyright\|notice\|unlicense\).*' \
                    -exec cat {} +
            done
        done
}

# Makes a package of its directory, with the file DEBIAN/control from a template.
pack() {
    local name=$1 template=$2 tree=$out/$1
    mkdir -p "$tree/DEBIAN"
    (cd "$tree" && find . -type f ! -path './DEBIAN/*' -printf '%P\0' | sort -z | xargs -0 md5sum > DEBIAN/md5sums)
    sed -e "s|@VERSION@|$version|" -e "s|@ARCHITECTURE@|$architecture|" -e "s|@MAINTAINER@|$maintainer|" \
        -e "s|@GLIBC@|${glibc#GLIBC_}|" -e "s|@BUILD_ID@|$build_id|" \
        -e "s|@SIZE@|$(du --apparent-size -sk "$tree" | cut -f 1)|" "$template" > "$tree/DEBIAN/control"
    dpkg-deb --root-owner-group -Z"${COMPRESSION:-xz}" --build "$tree" "$out/${name}_${version}_$architecture.deb"
    rm -r "$tree"
}

files=ops/packages/deb
mkdir -p "$out/cairn"/{usr/bin,usr/sbin,usr/share/man/man8,etc/cairn}
objcopy --strip-debug "$binary" "$out/cairn/usr/bin/cairn"
chmod 755 "$out/cairn/usr/bin/cairn"
for helper in mount.cairn umount.fuse.cairn; do ln -s ../bin/cairn "$out/cairn/usr/sbin/$helper"; done

for unit in master chunkserver s3; do
    sed 's|/usr/local/bin/|/usr/bin/|' "ops/systemd/cairn-$unit.service" |
        add 644 "usr/lib/systemd/system/cairn-$unit.service"
done
add 644 usr/lib/sysusers.d/cairn.conf "$files"/sysusers.conf
add 644 etc/needrestart/conf.d/cairn.conf "$files"/needrestart.conf
echo /etc/needrestart/conf.d/cairn.conf | add 644 DEBIAN/conffiles

pages=$(mktemp -d)
trap 'rm -r "$pages"' EXIT
"$binary" man-pages "$pages"
for page in "$pages"/*; do add_gz "usr/share/man/man1/${page##*/}.gz" < "$page"; done
ln -s ../man1/cairn-mount.1.gz "$out/cairn/usr/share/man/man8/mount.cairn.8.gz"
"$binary" completions bash | add 644 usr/share/bash-completion/completions/cairn
"$binary" completions zsh | add 644 usr/share/zsh/vendor-completions/_cairn
"$binary" completions fish | add 644 usr/share/fish/vendor_completions.d/cairn.fish

doc=usr/share/doc/cairn
for page in README.md CHANGELOG.md docs/*.md docs/design/*.md; do add 644 "$doc/$page" "$page"; done
for server in master chunkserver; do
    "$binary" "$server" --config "ops/packages/$server.toml" --print-config > /dev/null
    add 644 "$doc/examples/$server.toml" "ops/packages/$server.toml"
done
sed 's|/usr/local/bin/|/usr/bin/|' ops/systemd/mnt-cairn.mount | add 644 "$doc"/examples/mnt-cairn.mount
for file in ops/monitoring/*; do
    [ ! -f "$file" ] || add 644 "usr/share/cairn/monitoring/${file##*/}" "$file"
done
add 644 "$doc"/copyright "$files"/copyright
libraries | add_gz "$doc"/libraries.txt.gz
add_gz "$doc"/changelog.gz << END
cairn ($version) unstable; urgency=medium

  * CHANGELOG.md in this directory lists the changes.

 -- $maintainer  $(date --utc --rfc-email --date="@$SOURCE_DATE_EPOCH")
END

add 644 usr/share/lintian/overrides/cairn "$files"/lintian-overrides
for script in postinst prerm postrm; do add 755 "DEBIAN/$script" "$files/$script"; done
pack cairn "$files"/control

symbols=$out/cairn-dbgsym/usr/lib/debug/.build-id/${build_id:0:2}
mkdir -p "$symbols" "$out/cairn-dbgsym/usr/share/doc"
objcopy --only-keep-debug "$binary" "$symbols/${build_id:2}.debug"
chmod 644 "$symbols/${build_id:2}.debug"
ln -s cairn "$out/cairn-dbgsym/usr/share/doc/cairn-dbgsym"
pack cairn-dbgsym "$files"/control-dbgsym
