#!/bin/bash
# Builds the manual as a site with search in target/site/book, and checks its links. Needs mdbook and lychee.
# The chapters are the lists of docs/README.md, so the pages need no second table of contents.
set -euo pipefail
cd "$(dirname "$0")/.."
site=$PWD/target/site
rm -rf "$site"
mkdir -p "$site/src"
cp docs/book.toml "$site"

# Copies a file, and if it is a page, all files of the project to which it links. Pages link to sources and other READMEs, too.
add() {
    local file=$1 link
    [ ! -e "$site/src/$file" ] || return 0
    cp --parents "$file" "$site/src"
    [[ $file == *.md ]] || return 0
    while read -r link; do
        add "$(realpath --relative-to . "$(dirname "$file")/$link")"
    done < <(grep -oP '\]\(\K[^):#]+(?=[#)])' "$file")
}
add README.md

summary=$(
    printf '%s\n' '[Cairn](README.md)' '[The manual](docs/README.md)'
    sed -nE 's/^## /\n# /p; s|^(- \[[^]]*\]\()([^)]*\)).*|\1docs/\2|p' docs/README.md | sed 's|docs/\.\./||'
)
for page in docs/*.md docs/design/*.md; do
    [[ $summary == *"($page)"* ]] || { echo "$page is missing in docs/README.md" >&2; exit 1; }
done
{
    printf '%s\n\n%s\n' "$summary" '# Parts of the source'
    (cd "$site/src" && find . -name '*.md' ! -name SUMMARY.md -printf '%P\n' | sort) | while read -r page; do
        [[ $summary == *"($page)"* ]] || echo "- [${page%/README.md}]($page)"
    done
} > "$site/src/SUMMARY.md"

mdbook build "$site"
lychee --offline --no-progress --include-fragments --exclude-path 404.html "$site/book/**/*.html"
