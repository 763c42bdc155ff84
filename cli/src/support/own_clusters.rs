//! Links in `~/.config/cairn` to the credential files of local clusters. The client library looks there, so
//! programs can name such a cluster by the addresses of its masters alone.

use anyhow::Context;
use ops::cluster::{CLIENT_FILE, ClientFile};
use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;

/// The credential file of the administrator who gave certificates to an open cluster.
pub const ADMINISTRATOR_FILE: &str = "admin.toml";

/// Adds the link to a credential file, and removes links to clusters that do not exist any more. A link
/// avoids a second copy of the private key.
pub fn link(target: &Path, file: &ClientFile) -> anyhow::Result<()> {
    match client::credentials_dir() {
        Some(dir) if file.certificate.is_some() => link_in(&dir, target, file),
        _ => Ok(()),
    }
}

fn link_in(dir: &Path, target: &Path, file: &ClientFile) -> anyhow::Result<()> {
    let make = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    make.with_context(|| format!("make {}", dir.display()))?;
    for entry in std::fs::read_dir(dir)?.flatten() {
        let path = entry.path();
        let is_of_a_cluster = std::fs::read_link(&path)
            .is_ok_and(|to| to.ends_with(CLIENT_FILE) || to.ends_with(ADMINISTRATOR_FILE));
        if is_of_a_cluster && matches!(path.metadata(), Err(error) if error.kind() == ErrorKind::NotFound) {
            // Ignore errors: a concurrent `cairn up` may have removed the link.
            let _ = std::fs::remove_file(&path);
        }
    }
    let link = dir.join(format!("{}.toml", file.cluster));
    match std::fs::read_link(&link) {
        Ok(now) if now == target => return Ok(()),
        // The cluster's directory was moved.
        Ok(_) => std::fs::remove_file(&link).with_context(|| format!("remove {}", link.display()))?,
        // The name is taken by a copy of the credential file, which is kept.
        Err(_) if link.exists() => return Ok(()),
        Err(_) => {}
    }
    symlink(target, &link).with_context(|| format!("make {}", link.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cluster_has_one_link_until_it_is_gone() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("config/cairn");
        let cluster = |name: &str| {
            let cluster = home.path().join(name);
            std::fs::create_dir_all(&cluster).unwrap();
            std::fs::write(cluster.join(CLIENT_FILE), name).unwrap();
            cluster.join(CLIENT_FILE)
        };
        let file = |id: &str| ClientFile {
            cluster: id.into(),
            masters: vec![],
            authority: vec![],
            certificate: None,
            key: None,
            path: None,
        };
        let text = |id: &str| std::fs::read_to_string(dir.join(format!("{id}.toml"))).ok();
        let a = cluster("a");
        let b = cluster("b");
        link_in(&dir, &a, &file("1")).unwrap();
        link_in(&dir, &a, &file("1")).unwrap();
        std::fs::write(dir.join("web.toml"), "a copied file").unwrap();
        symlink("gone", dir.join("other.toml")).unwrap();
        link_in(&dir, &b, &file("2")).unwrap();
        assert_eq!((text("1").as_deref(), text("2").as_deref()), (Some("a"), Some("b")));
        let moved = home.path().join("moved");
        std::fs::rename(a.parent().unwrap(), &moved).unwrap();
        link_in(&dir, &moved.join(CLIENT_FILE), &file("1")).unwrap();
        assert_eq!(text("1").as_deref(), Some("a"), "it was moved");
        std::fs::remove_dir_all(&moved).unwrap();
        link_in(&dir, &b, &file("2")).unwrap();
        assert!(dir.join("1.toml").symlink_metadata().is_err(), "its cluster is gone");
        assert_eq!(text("web").as_deref(), Some("a copied file"));
        assert!(dir.join("other.toml").symlink_metadata().is_ok(), "it is no link of `cairn up`");
    }
}
