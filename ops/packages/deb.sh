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
# shellcheck source=ops/packages/contents.sh
. ops/packages/contents.sh

version=${VERSION:-$(version_in Cargo.toml)+$SOURCE_DATE_EPOCH}
[ -n "$binary" ] || binary=$(build_binary "$version")
if [ -n "${DEBEMAIL:-}" ]; then
    maintainer="${DEBFULLNAME:-Cairn} <$DEBEMAIL>"
else
    maintainer=$(git log -1 --format='%an <%ae>' 2> /dev/null || echo "Cairn <root@$(hostname)>")
fi
architecture=$(dpkg --print-architecture)
build_id=$(readelf --notes "$binary" | sed -n 's/.*Build ID: //p')
glibc=$(glibc_of "$binary")

rm -rf "$out/cairn" "$out/cairn-dbgsym" "$out"/cairn{,-dbgsym}_*.deb

# Adds a file to the package `cairn`: its mode, its place there, and the file, by default standard input.
add() { install -D -m "$1" "${3:-/dev/stdin}" "$out/cairn/$2"; }

# Makes a package of its directory, with the file DEBIAN/control from a template.
pack() {
    local name=$1 template=$2 tree=$out/$1
    mkdir -p "$tree/DEBIAN"
    (cd "$tree" && find . -type f ! -path './DEBIAN/*' -printf '%P\0' | sort -z | xargs -0 md5sum > DEBIAN/md5sums)
    sed -e "s|@VERSION@|$version|" -e "s|@ARCHITECTURE@|$architecture|" -e "s|@MAINTAINER@|$maintainer|" \
        -e "s|@GLIBC@|$glibc|" -e "s|@BUILD_ID@|$build_id|" \
        -e "s|@SIZE@|$(du --apparent-size -sk "$tree" | cut -f 1)|" "$template" > "$tree/DEBIAN/control"
    dpkg-deb --root-owner-group -Z"${COMPRESSION:-xz}" --build "$tree" "$out/${name}_${version}_$architecture.deb"
    rm -r "$tree"
}

files=ops/packages/deb
write_contents "$binary" "$out/cairn/usr" /usr
# Debian's zsh looks in site-functions only below /usr/local.
mv "$out"/cairn/usr/share/zsh/{site-functions,vendor-completions}
mkdir -p "$out/cairn"/{usr/sbin,etc/cairn}
for helper in mount.cairn umount.fuse.cairn; do ln -s ../bin/cairn "$out/cairn/usr/sbin/$helper"; done

add 644 usr/lib/sysusers.d/cairn.conf "$files"/sysusers.conf
add 644 etc/needrestart/conf.d/cairn.conf "$files"/needrestart.conf
echo /etc/needrestart/conf.d/cairn.conf | add 644 DEBIAN/conffiles

doc=usr/share/doc/cairn
add 644 "$doc"/copyright "$files"/copyright
gzip -9n << END | add 644 "$doc"/changelog.gz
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
