//! Prints the differences between two snapshots.

use crate::support::output::{bytes_unless_utf8, print_as, printable};
use crate::support::paths::join;
use client::FileKind;
use common::wire::client_master::differences::{Change, Difference, Step};
use serde_json::json;

/// Prints a difference below the directory `dir`, unless only a receiver needs it.
pub fn print(dir: &[u8], difference: &Difference, json: bool) {
    let Difference { change: Change { path, step }, destination, .. } = difference;
    let (what, path, to, is_directory) = match step {
        Step::Remove { is_directory } => ("removed", path, None, *is_directory),
        Step::Detach { keeps_name: false, .. } => ("moved", path, Some(destination), false),
        Step::Detach { keeps_name: true, .. } => ("linked", path, Some(destination), false),
        Step::Link { existing } => ("linked", existing, Some(path), false),
        Step::MakeDirectory => ("added", path, None, true),
        Step::Inode(inode) if inode.is_new && inode.kind != FileKind::Directory => {
            ("added", path, None, false)
        }
        Step::Inode(inode) if inode.has_new_data => ("changed", path, None, false),
        Step::Inode(inode) if inode.has_new_attributes && !inode.is_new => {
            ("attributes", path, None, inode.kind == FileKind::Directory)
        }
        Step::Inode(_) | Step::Shrink { .. } | Step::Attach { .. } => return,
    };
    let path = if path.is_empty() { dir.to_vec() } else { join(dir, path) };
    let to = to.map(|to| join(dir, to));
    let end = match &to {
        Some(to) => format!(" -> {}", printable(to)),
        None if is_directory && path != b"/" => "/".into(),
        None => String::new(),
    };
    let value = json!({"change": what, "path": String::from_utf8_lossy(&path), "path_bytes": bytes_unless_utf8(&path),
        "to": to.as_deref().map(String::from_utf8_lossy), "to_bytes": to.as_deref().and_then(bytes_unless_utf8)});
    print_as(json, &value, format_args!("{what:<10}  {}{end}", printable(&path)));
}
