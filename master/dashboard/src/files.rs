//! The pages about files and directories: names, sizes and chunks, but no contents.

use super::frame::{Tab, document, usage_bar};
use super::view::{ChunkRow, FilesView, PathContent};
use common::StoreId;
use common::wire::space::SizedEntry;
use common_pages::text::{bytes, counted, name, with_commas};
use maud::{Html, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

pub fn files_page(view: &FilesView) -> String {
    let content = html! {
        section {
            (breadcrumbs(&view.path))
            @match &view.content {
                Err(why) => { p.answer.at-risk { (why) } }
                Ok(PathContent::Directory { entries, more }) => { (directory_table(&view.path, entries, *more)) }
                Ok(PathContent::File { length, chunks, count }) => { (chunks_table(*length, chunks, *count)) }
            }
        }
    };
    document(&format!("{} – Cairn", name(&view.path)), Tab::Files, &content)
}

/// The names on a path, each with the path that ends there.
fn path_prefixes(path: &[u8]) -> Vec<(String, Vec<u8>)> {
    let parts = path.split(|byte| *byte == b'/').filter(|part| !part.is_empty());
    let step = |above: &mut Vec<u8>, part: &[u8]| {
        *above = child_path(above, part);
        Some((name(part), above.clone()))
    };
    parts.scan(vec![], step).collect()
}

/// Breadcrumbs: the path, with a link to each ancestor.
fn breadcrumbs(path: &[u8]) -> Html {
    let steps = path_prefixes(path);
    html! {
        h2.way {
            @match steps.split_last() {
                None => "/",
                Some(((last, _), above)) => {
                    a href="/files" { "/" } " "
                    @for (step, path) in above { a href=(link(path)) { (step) } " / " }
                    bdi { (last) }
                }
            }
        }
    }
}

/// Entries of a directory, with their sizes and their quotas.
pub fn directory_table(path: &[u8], entries: &[SizedEntry], more: bool) -> Html {
    html! {
        @if entries.is_empty() { p { "This directory is empty." } }
        @else {
            table.files {
                thead { tr { th { "Name" } th.number { "Entries" } th.number { "Size" } } }
                @for SizedEntry { name: entry, is_directory, usage } in entries {
                    tr {
                        td.item {
                            a href=(link(&child_path(path, entry))) { (name(entry)) @if *is_directory { "/" } }
                            @if let Some(max) = usage.quota.bytes {
                                div.note { (usage_bar(usage.bytes, max)) " of a quota of " (bytes(max)) }
                            }
                        }
                        td.number { @if *is_directory { (with_commas(usage.entries)) } }
                        // The list of a snapshot has no sizes of directories.
                        td.number.fill { @if !is_directory || usage.bytes > 0 { (bytes(usage.bytes)) } @else { "–" } }
                    }
                }
            }
        }
        @if more { p.note { "There are more; " code { "cairn ls" } " lists all." } }
    }
}

pub fn path_link(path: &[u8]) -> Html {
    html! { a href=(link(path)) { (name(path)) } }
}

fn chunks_table(length: u64, chunks: &[ChunkRow], count: u32) -> Html {
    let names = |stores: &[StoreId]| stores.iter().map(StoreId::to_string).collect::<Vec<_>>().join(", ");
    html! {
        p { (bytes(length)) " in " (counted(count.into(), "chunk", "chunks")) }
        @if !chunks.is_empty() {
            table.files {
                thead {
                    tr { th { "Chunk" } th.number { "Begins at" } th.number { "Length" } th { "Stores, primary first" } }
                }
                @for ChunkRow { handle, start, length, code, stores } in chunks {
                    tr {
                        td { @if stores.is_empty() { "hole" } @else { (handle.to_string()) } }
                        td.number { (with_commas(*start)) }
                        td.number { (bytes(*length)) }
                        td.item { @if let Some(code) = code { "strips of " (code.to_string()) ", in order: " } (names(stores)) }
                    }
                }
            }
        }
        @if chunks.len() < count as usize { p.note { "There are more; " code { "cairn admin chunks" } " lists all." } }
    }
}

fn child_path(dir: &[u8], name: &[u8]) -> Vec<u8> {
    let dir = dir.strip_suffix(b"/").unwrap_or(dir);
    [dir, b"/", name].concat()
}

/// The address of a page about a path.
fn link(path: &[u8]) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');
    format!("/files?path={}", percent_encode(path, ESCAPED))
}

/// Extracts the path from the query string of a URL made by `link`.
pub fn path_in_query(query: &str) -> Option<Vec<u8>> {
    let encoded = query.split('&').find_map(|part| part.strip_prefix("path="))?;
    Some(percent_decode_str(encoded).collect())
}

#[cfg(test)]
mod tests {
    use super::super::page::is_harmless;
    use super::*;
    use common::ChunkHandle;
    use common::wire::client_master::{Quota, Usage};

    const EVIL: &str = "<script>alert(1)</script>";

    #[test]
    fn a_file_that_is_named_like_a_script_stays_text() {
        let path = format!("/{EVIL}\"\'").into_bytes();
        let entry = |name: &[u8], is_directory, bytes| SizedEntry {
            name: name.into(),
            is_directory,
            usage: Usage { entries: 1, bytes, quota: Quota::default() },
        };
        let entries = vec![entry(b"a b", true, 2), entry(b"\xff\n", false, 1536)];
        let found = Ok(PathContent::Directory { entries, more: false });

        let shown = files_page(&FilesView { path: path.clone(), content: found });
        assert!(shown.contains("&lt;script&gt;") && is_harmless(&shown), "{shown}");
        assert!(shown.contains(r"\xff\n") && shown.contains("1.5 KiB"), "{shown}");

        let address = link(&child_path(&path, b"a b"));
        assert!(shown.contains(&address) && !address.contains(['<', '"', ' ']), "{address}");
        let (_, query) = address.split_once('?').unwrap();
        assert_eq!(path_in_query(query), Some(child_path(&path, b"a b")));

        let stores = vec![StoreId(3), StoreId(1)];
        let chunks = vec![ChunkRow { handle: ChunkHandle(7), start: 0, length: 10, code: None, stores }];
        let found = Ok(PathContent::File { length: 10, chunks, count: 1 });
        let shown = files_page(&FilesView { path, content: found });
        assert!(shown.contains("ch_00007") && shown.contains("s3, s1") && is_harmless(&shown), "{shown}");
    }

    #[test]
    fn addresses_lead_to_paths() {
        assert_eq!(path_in_query(""), None);
        assert_eq!(path_in_query("a=b&path=/x%2fy%00%zz%4").as_deref(), Some(&b"/x/y\0%zz%4"[..]));
        assert_eq!(child_path(b"/", b"a"), b"/a");
        let above = path_prefixes(b"/a b/c");
        assert_eq!(above, [("a b".to_owned(), b"/a b".to_vec()), ("c".to_owned(), b"/a b/c".to_vec())]);
        assert!(path_prefixes(b"/").is_empty());
    }
}
