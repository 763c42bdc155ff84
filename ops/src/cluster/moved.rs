//! Handles a cluster whose directory was moved or copied. Earlier builds wrote absolute paths into the
//! configurations, so the servers would open the data of the original.

use super::layout::CLIENT_FILE;
use crate::files::replace;
use anyhow::Context;
use std::path::{Path, PathBuf};

/// A server with data in its own directory, whose configuration names `OTHER/NAME/data` instead.
struct ForeignDataPath<'a> {
    server: &'a str,
    cluster_dir: PathBuf,
}

/// Corrects configurations that name the former directory of this cluster. Returns messages for the user.
/// Paths of data that the user has moved to another disk stay as they are.
pub(super) fn fix_data_paths(dir: &Path, names: &[String]) -> anyhow::Result<Vec<String>> {
    let mut elsewhere = vec![];
    for name in names {
        let own = dir.join(name).join("data");
        if own.join("identity").exists() || own.join("meta.toml").exists() {
            let text = read_config(dir, name)?;
            let others = text
                .lines()
                .filter_map(|line| Some(parse_data_line(line)?.1))
                .filter_map(|data| cluster_directory_of(&data, name));
            let others = others.filter(|other| other != dir);
            elsewhere.extend(others.map(|other| ForeignDataPath { server: name, cluster_dir: other }));
        }
    }
    let mut notices = vec![];
    for ForeignDataPath { server: name, cluster_dir: other } in
        elsewhere.iter().filter(|e| is_former_directory(&e.cluster_dir, &elsewhere))
    {
        let line = |line: &str| match parse_data_line(line) {
            Some((new, data)) if data == other.join(name).join("data") => format!("{new}\n"),
            _ => format!("{line}\n"),
        };
        let text: String = read_config(dir, name)?.lines().map(line).collect();
        replace(&dir.join(name).join("config.toml"), &text)?;
        notices.push(format!(
            "{name} uses {}, not {} as its configuration said: this cluster was moved or copied from there",
            dir.join(name).join("data").display(),
            other.join(name).join("data").display()
        ));
    }
    Ok(notices)
}

/// Whether this cluster was moved or copied from `other`. If `other` is missing, it could also be an
/// unmounted data disk. It then counts only if both a master and a chunkserver refer to it, since earlier
/// builds wrote the cluster's directory into every configuration.
fn is_former_directory(other: &Path, elsewhere: &[ForeignDataPath]) -> bool {
    let is_named_by = |start| elsewhere.iter().any(|e| e.cluster_dir == other && e.server.starts_with(start));
    other.join(CLIENT_FILE).exists() || !other.exists() && is_named_by("m") && is_named_by("cs")
}

fn read_config(dir: &Path, name: &str) -> anyhow::Result<String> {
    let path = dir.join(name).join("config.toml");
    std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
}

/// Parses a configuration line that sets the data directory. Returns a replacement line with the relative
/// default, and the configured path.
fn parse_data_line(line: &str) -> Option<(&'static str, PathBuf)> {
    let (new, quoted) = match line.split_once(" = ")? {
        ("dir", value) => ("dir = \"data\"", value),
        ("data", value) => ("data = [\"data\"]", value.trim_matches(['[', ']'])),
        _ => return None,
    };
    Some((new, quoted.parse::<toml::Value>().ok()?.as_str()?.into()))
}

/// The directory `OTHER`, if the path is `OTHER/NAME/data`.
fn cluster_directory_of(data: &Path, name: &str) -> Option<PathBuf> {
    let is_like_own = data.is_absolute() && data.ends_with(Path::new(name).join("data"));
    is_like_own.then(|| data.ancestors().nth(2).map(Path::to_owned))?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a cluster whose master and chunkserver have their data in these directories, according to
    /// their configurations. Returns the servers whose configuration was corrected.
    fn corrected(dir: &Path, master: &Path, chunkserver: &Path) -> Vec<String> {
        let config = |name: &str| dir.join(name).join("config.toml");
        for (name, file, text) in [
            ("m1", "identity", format!("id = 1\ndir = {:?}\n", master.join("m1/data"))),
            ("cs1", "meta.toml", format!("data = [{:?}]\nrack = \"r1\"\n", chunkserver.join("cs1/data"))),
        ] {
            std::fs::create_dir_all(dir.join(name).join("data")).unwrap();
            std::fs::write(dir.join(name).join("data").join(file), "").unwrap();
            std::fs::write(config(name), text).unwrap();
        }
        let names = ["m1".to_owned(), "cs1".to_owned()];
        let notices = fix_data_paths(dir, &names).unwrap();
        let own = ["id = 1\ndir = \"data\"\n", "data = [\"data\"]\nrack = \"r1\"\n"];
        let is_own = |(name, own): &(&String, &str)| std::fs::read_to_string(config(name)).unwrap() == *own;
        let corrected: Vec<String> =
            names.iter().zip(own).filter(is_own).map(|(name, _)| name.clone()).collect();
        assert_eq!(notices.len(), corrected.len(), "{notices:?}");
        assert!(
            notices.iter().zip(&corrected).all(|(line, name)| line.starts_with(name.as_str())),
            "{notices:?}"
        );
        corrected
    }

    #[test]
    fn data_that_was_moved_to_another_disk_stays_there() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("t");
        let disk = home.path().join("disk");
        let gone = home.path().join("gone");
        std::fs::create_dir_all(disk.join("m1/data")).unwrap();
        assert!(corrected(&dir, &disk, &dir).is_empty());
        assert!(corrected(&dir, &disk, &disk).is_empty(), "the disk of the chunkserver is not mounted");
        assert!(corrected(&dir, &gone, &dir).is_empty(), "the disk of the master is not mounted");
        assert!(corrected(&dir, &dir, &gone).is_empty());
    }

    #[test]
    fn a_directory_that_was_moved_or_copied_has_its_own_data() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("t");
        let original = home.path().join("original");
        assert_eq!(corrected(&dir, &original, &original), ["m1", "cs1"], "it was moved");
        std::fs::create_dir(&original).unwrap();
        std::fs::write(original.join(CLIENT_FILE), "").unwrap();
        assert_eq!(corrected(&dir, &original, &original), ["m1", "cs1"], "it was copied");
        assert_eq!(corrected(&dir, &original, &dir), ["m1"], "the rest was corrected before");
    }
}
