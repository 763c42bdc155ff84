//! Finds the directory that `cairn up` starts and `cairn down` stops.

use crate::args::Up;
use crate::support::find_cluster::DEFAULT_DIR;
use anyhow::bail;
use ops::cluster::CLIENT_FILE;
use std::path::{Path, PathBuf};

/// The directory of the cluster to stop: `--dir`, else that of `--cluster`, else the default.
pub fn dir_to_stop(dir: Option<PathBuf>, cluster: Option<String>) -> PathBuf {
    let named = dir.or(cluster.map(PathBuf::from)).unwrap_or(DEFAULT_DIR.into());
    match named.parent() {
        Some(parent) if named.is_file() => Path::new(".").join(parent),
        _ => named,
    }
}

/// The directory of the cluster to be started. `cluster` is the value of `--cluster` or `CAIRN_CLUSTER`.
pub fn dir_to_start(args: &Up, cluster: Option<&str>) -> anyhow::Result<PathBuf> {
    match (&args.named_dir, cluster.filter(|named| !named.is_empty())) {
        (Some(dir), _) => Ok(dir.clone()),
        (None, None) => Ok(DEFAULT_DIR.into()),
        (None, Some(named)) => match cluster_dir_of(named) {
            Some(dir) => Ok(dir),
            // With a join token, the default directory cannot become a new cluster by mistake.
            None if args.join.is_some() || is_cluster_in(DEFAULT_DIR.as_ref(), named) => {
                Ok(DEFAULT_DIR.into())
            }
            None => bail!(
                "--cluster or CAIRN_CLUSTER names {named}, which is no directory of `cairn up`. Name the directory to \
                 start with --dir"
            ),
        },
    }
}

/// The cluster directory for a `--cluster` value. `None` for addresses and other clients' credential files.
fn cluster_dir_of(named: &str) -> Option<PathBuf> {
    let path = Path::new(named);
    let parent = Path::new(".").join(path.parent().unwrap_or(Path::new("")));
    let has_servers = || ops::cluster::names(&parent).is_ok_and(|names| !names.is_empty());
    let is_address = named.split(',').all(|addr| common_net::address::check(addr.trim()).is_ok());
    if path.is_dir() {
        Some(path.into())
    } else if path.is_file() {
        has_servers().then_some(parent)
    } else if path.ends_with(CLIENT_FILE) {
        Some(parent)
    } else {
        (!is_address && !named.ends_with(".toml")).then(|| path.into())
    }
}

/// Whether a client's file, or a list of addresses, names the cluster in this directory.
fn is_cluster_in(dir: &Path, named: &str) -> bool {
    let Ok(own) = client::read_client_file(&dir.join(CLIENT_FILE)) else { return false };
    match client::read_client_file(Path::new(named)) {
        Ok(file) => file.cluster == own.cluster,
        Err(_) => named.split(',').any(|addr| own.masters.iter().any(|master| master == addr.trim())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_and_their_own_files_can_be_started() {
        let home = tempfile::tempdir().unwrap();
        let at = |name: &str| home.path().join(name);
        let dir_of = |name: &str| cluster_dir_of(at(name).to_str().unwrap());
        std::fs::create_dir_all(at("c/m1")).unwrap();
        let text = "cluster = \"0000000000000001\"\nmasters = [\"10.0.0.1:7000\"]\n";
        for file in ["c/m1/config.toml", "c/cluster.toml", "web.toml"] {
            std::fs::write(at(file), text).unwrap();
        }
        for (named, dir) in [("c", "c"), ("c/cluster.toml", "c"), ("new", "new"), ("new/cluster.toml", "new")]
        {
            assert_eq!(dir_of(named), Some(at(dir)));
        }
        assert_eq!((dir_of("web.toml"), dir_of("missing.toml")), (None, None));
        assert_eq!(super::cluster_dir_of("10.0.0.1:7000, m2:7000"), None);
        assert!(is_cluster_in(&at("c"), at("web.toml").to_str().unwrap()));
        assert!(is_cluster_in(&at("c"), "10.0.0.1:7000") && !is_cluster_in(&at("c"), "10.0.0.2:7000"));
    }
}
