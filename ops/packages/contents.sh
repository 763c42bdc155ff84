# shellcheck shell=bash
# What the Debian package and the archive have in common. deb.sh and release.sh read this file, in the top directory of
# the source.

# The same commit makes the same files. A copy of the source without git counts as new.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2> /dev/null || date +%s)}
export SOURCE_DATE_EPOCH

# Prints the version in the Cargo.toml $1.
version_in() { sed -n '/^version = /{s/.*"\(.*\)".*/\1/p;q}' "$1"; }

# Builds the binary with version $1, and prints its path. Cargo is asked for the path, since its configuration can move
# the binary, and an old one could still lie in the usual place.
build_binary() {
    CAIRN_VERSION=$1 cargo build --locked --profile dist -p cairn --message-format json-render-diagnostics |
        sed -n 's|.*"executable":"\([^"]*/cairn\)".*|\1|p' | grep .
}

# Prints the oldest version of glibc that can load the binary $1, or nothing if the binary does not use glibc.
# Packed relocations have a name instead of a number.
glibc_of() {
    readelf --version-info --wide "$1" |
        sed -n -e 's/GLIBC_ABI_DT_RELR/GLIBC_2.36/' -e 's/.*Name: GLIBC_\([0-9][0-9.]*\) .*/\1/p' |
        sort --version-sort | tail -n 1
}

# Prints the licences of all libraries in the binary.
libraries() {
    local name version dir
    cargo tree --locked --prefix none --edges normal -p cairn --format '{p}' | grep -v ' (/' | cut -d ' ' -f 1,2 |
        sort --unique |
        while read -r name version; do
            for dir in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$name-${version#v}"; do
                printf '\n======== %s %s\n\n' "$name" "${version#v}"
                find "$dir" -maxdepth 1 -type f -iregex '.*/\(licen[cs]e\|copying\|copyright\|notice\|unlicense\).*' \
                    -print0 | sort -z | xargs -0 --no-run-if-empty cat
            done
        done
}

# Writes the binary $1 and the files that belong to it into the directory $2, which will be installed as $3, such as /usr.
write_contents() {
    local binary=$1 tree=$2 prefix=$3 doc=$2/share/doc/cairn file
    mkdir -p "$tree"/{bin,lib/systemd/system} "$doc/examples" \
        "$tree"/share/{man/man1,man/man8,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
    objcopy --strip-debug "$binary" "$tree/bin/cairn"
    chmod 755 "$tree/bin/cairn"

    for file in cairn-{master,chunkserver,s3,mirror@,backup}.service cairn-backup.timer; do
        sed "s|/usr/local/bin/|$prefix/bin/|" "ops/systemd/$file" > "$tree/lib/systemd/system/$file"
    done
    sed "s|/usr/local/bin/|$prefix/bin/|" ops/systemd/mnt-cairn.mount > "$doc/examples/mnt-cairn.mount"

    "$binary" man-pages "$tree/share/man/man1"
    gzip -9n "$tree"/share/man/man1/*
    ln -s ../man1/cairn-mount.1.gz "$tree/share/man/man8/mount.cairn.8.gz"
    "$binary" completions bash > "$tree/share/bash-completion/completions/cairn"
    "$binary" completions zsh > "$tree/share/zsh/site-functions/_cairn"
    "$binary" completions fish > "$tree/share/fish/vendor_completions.d/cairn.fish"

    for file in README.md CHANGELOG.md docs/*.{md,png} docs/design/*.md; do install -D -m 644 "$file" "$doc/$file"; done
    for file in master chunkserver; do
        "$binary" "$file" --config "ops/packages/$file.toml" --print-config > /dev/null
        install -m 644 "ops/packages/$file.toml" "$doc/examples"
    done
    for file in ops/monitoring/*; do
        [ ! -f "$file" ] || install -D -m 644 "$file" "$tree/share/cairn/monitoring/${file##*/}"
    done
    libraries | gzip -9n > "$doc/libraries.txt.gz"
}
