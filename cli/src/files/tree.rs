//! `tree`: lists a directory with everything below it.

use crate::support::output::{attr_json, plural, print_json, printable};
use crate::support::paths::join;
use client::{Client, Entry, FileKind};

/// Prints the tree as a drawing, or each entry as a line of JSON.
pub async fn tree(client: &Client, root: &[u8], json: bool) -> anyhow::Result<()> {
    // Only the JSON output shows file lengths, and so needs exact ones.
    let list = async |dir: &[u8]| {
        if json {
            client.list_exact(dir).await.map(|all| all.into_iter().map(Entry::from).collect())
        } else {
            client.list(dir).await
        }
    };
    if json {
        print_json(&attr_json(root, &client.lookup(root).await?))
    } else {
        println!("{}", printable(root))
    }
    let mut stack: Vec<(Vec<u8>, String, std::vec::IntoIter<Entry>)> =
        vec![(root.to_vec(), String::new(), list(root).await?.into_iter())];
    let mut dirs = 0u64;
    let mut files = 0u64;
    while let Some((dir, indent, entries)) = stack.last_mut() {
        let Some(entry) = entries.next() else {
            stack.pop();
            continue;
        };
        let last = entries.len() == 0;
        let full = join(dir, &entry.name);
        if json {
            print_json(&attr_json(&full, &entry.attr))
        } else {
            println!("{indent}{}{}", if last { "└── " } else { "├── " }, printable(&entry.name))
        }
        if entry.attr.kind == FileKind::Directory {
            dirs += 1;
            let indent = format!("{indent}{}", if last { "    " } else { "│   " });
            let below = list(&full).await?.into_iter();
            stack.push((full, indent, below));
        } else {
            files += 1;
        }
    }
    if !json {
        println!("\n{}, {}", plural(dirs, "directory", "directories"), plural(files, "file", "files"));
    }
    Ok(())
}
