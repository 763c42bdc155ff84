//! Checks the directory in which a cluster is to be created. Files of an interrupted first start are
//! completed. Files of other programs are never changed.

use super::layout::{CLIENT_FILE, SETUP_PENDING_FILE, TEMP_CLIENT_FILE, server_directories};
use super::{ClientFile, LOCK_FILE, join, running_pid};
use anyhow::{Context, bail, ensure};
use master::credential;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const MARKER_FILES: [&str; 3] = [SETUP_PENDING_FILE, "up.ready", "up.starting"];

/// The files left by an interrupted first start. No server has run yet.
#[derive(Debug, Default)]
pub(super) struct InterruptedStart {
    /// The content of the unfinished `cluster.toml`.
    pub client: Option<ClientFile>,
    /// The configurations that were written.
    pub configs: Vec<PathBuf>,
}

/// Refuses a directory without a cluster if it contains files that a new cluster would use or replace.
pub fn check_directory(dir: &Path) -> anyhow::Result<()> {
    if !dir.exists() || dir.join(CLIENT_FILE).exists() {
        return Ok(());
    }
    match find(dir) {
        // Another process is creating a cluster there.
        Err(_) if matches!(running_pid(dir), Ok(Some(_))) => Ok(()),
        found => found.map(drop),
    }
}

/// Checks that a host can use `dir` to join an existing cluster.
///
/// # Errors
/// There are files that would be in the way.
pub(super) fn check_unused(dir: &Path) -> anyhow::Result<()> {
    if !dir.exists() {
        return Ok(());
    }
    let InterruptedStart { client, configs } = find(dir)?;
    if client.is_some() || !configs.is_empty() {
        bail!(
            "{} has an unfinished start of another cluster: name another directory with --dir",
            dir.display()
        );
    }
    Ok(())
}

/// Finds the files of an interrupted start.
///
/// # Errors
/// There are other files that a new cluster would use or replace.
pub(super) fn find(dir: &Path) -> anyhow::Result<InterruptedStart> {
    if join::is_begun(dir) {
        bail!(
            "{} has begun to join a cluster: repeat the command with --join, or remove {}",
            dir.display(),
            dir.join(join::JOINING_DIR).display()
        );
    }
    for name in MARKER_FILES {
        let path = dir.join(name);
        ensure!(read(&path)?.is_none_or(|text| text.is_empty()), foreign_file_message(&path));
    }
    let lock = dir.join(LOCK_FILE);
    ensure!(
        read(&lock)?.is_none_or(|pid| pid.trim().bytes().all(|b| b.is_ascii_digit())),
        foreign_file_message(&lock)
    );
    let begun = dir.join(TEMP_CLIENT_FILE);
    let client: Option<ClientFile> = match read(&begun)? {
        Some(text) if !text.is_empty() => {
            let read = ClientFile::parse(&text).map_err(anyhow::Error::msg);
            Some(read.with_context(|| foreign_file_message(&begun))?)
        }
        _ => None,
    };
    let mut configs = vec![];
    for name in server_directories(dir)? {
        let config = dir.join(&name).join("config.toml");
        let data = dir.join(&name).join("data");
        let is_master = name.starts_with('m');
        let is_begun = |client: &ClientFile| {
            if is_master {
                master::config::Config::read(&config).is_ok_and(|c| c.cluster == client.cluster)
            } else {
                chunkserver::config::Config::read(&config).is_ok_and(|c| c.masters == client.masters)
            }
        };
        let is_config = config.symlink_metadata().is_ok();
        if is_config && !client.as_ref().is_some_and(is_begun) {
            bail!(foreign_server_message(dir, &config, client.is_some()));
        }
        // The data directory of a master is created before it runs. A chunkserver creates its own when it
        // starts.
        let of =
            |client: &ClientFile, owner: &str| owner.starts_with(&format!("cluster {}\n", client.cluster));
        let identity = read(&data.join("identity"))?;
        let is_unused = identity.is_none_or(|owner| client.as_ref().is_some_and(|client| of(client, &owner)));
        if !is_unused || data.join("meta.toml").exists() {
            bail!(foreign_server_message(dir, &data, client.is_some()));
        }
        configs.extend(is_config.then_some(config));
    }
    Ok(InterruptedStart { client, configs })
}

/// The text of a file, if it exists. Invalid UTF-8 is replaced, so callers reject it as unexpected text.
fn read(path: &Path) -> anyhow::Result<Option<String>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(e) => Err(e).with_context(|| foreign_file_message(path)),
    }
}

fn foreign_file_message(path: &Path) -> String {
    format!(
        "{} is of another program, and a cluster has a file of this name: name another directory with --dir",
        path.display()
    )
}

/// The error message for a server file that no interrupted start has created. If the directory has masters
/// but no unfinished start, the cluster has lost its `cluster.toml`, and the message says how to restore that
/// file.
fn foreign_server_message(dir: &Path, found: &Path, is_begun: bool) -> String {
    let masters =
        server_directories(dir).unwrap_or_default().into_iter().filter(|name| name.starts_with('m'));
    let configs = masters.map(|name| master::config::Config::read(&dir.join(name).join("config.toml")));
    let configs: Vec<_> = configs.filter_map(Result::ok).collect();
    let Some(first) = configs.first().filter(|_| !is_begun) else {
        return format!(
            "{} is there already, and no start of this cluster made it: move it away, or name another directory with --dir",
            found.display()
        );
    };
    let cluster = &first.cluster;
    let found = found.display();
    let lost = dir.join(CLIENT_FILE);
    let credential = first.dir.join(credential::CREDENTIAL_FILE);
    let remedy = if credential.exists() {
        // A master's credential has all rights of an administrator, but nothing renews a copy of it.
        let word = crate::shell::shell_quote(&credential);
        let credential = credential.display();
        format!(
            "copy {credential} to that file. When the cluster runs, replace the copy, or you lose your access with the next \
             `cairn admin certs rotate`: `cairn --cluster {word} admin client add NAME --admin` makes NAME.toml, \
             which you move to that file."
        )
    } else {
        let masters: Vec<&String> =
            configs.iter().filter(|c| c.cluster == *cluster).map(|c| &c.listen).collect();
        format!("write these lines to that file:\ncluster = \"{cluster}\"\nmasters = {masters:?}")
    };
    format!(
        "{found} is of cluster {cluster}, whose {} is missing. To go on with it, {remedy}\n\
         For a new cluster, name another directory with --dir",
        lost.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const MASTER: &str = "id = 1\ncluster = \"00000000000000aa\"\nlisten = \"127.0.0.1:7\"\ndir = \"data\"\n";
    const CHUNKSERVER: &str = "masters = [\"127.0.0.1:7\"]\ndata = [\"data\"]\nrack = \"r1\"\n";
    const CLIENT: &str = "cluster = \"00000000000000aa\"\nmasters = [\"127.0.0.1:7\"]\n";
    const IDENTITY: &str = "cluster 00000000000000aa\nmaster 1\n";

    /// What `find` returns for a directory with these files.
    fn with(files: &[(&str, &str)]) -> anyhow::Result<usize> {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        find(dir.path()).map(|found| found.configs.len())
    }

    #[test]
    fn an_interrupted_start_is_completed() {
        let begun = [
            (TEMP_CLIENT_FILE, CLIENT),
            ("up.lock", "17\n"),
            ("m1/config.toml", MASTER),
            ("m1/data/identity", IDENTITY),
            ("cs1/config.toml", CHUNKSERVER),
            (".cargo/config.toml", "[build]"),
            ("m2/notes", "of others, and not in the way"),
        ];
        assert_eq!(with(&begun).unwrap(), 2);
        assert_eq!(with(&[(TEMP_CLIENT_FILE, "")]).unwrap(), 0);
        assert_eq!(with(&[]).unwrap(), 0);
    }

    #[test]
    fn files_of_others_are_named_in_the_error() {
        let other = CLIENT.replace("aa", "bb").replace(":7", ":8");
        for (files, named) in [
            (vec![("m1/config.toml", MASTER)], "m1/config.toml"),
            (vec![("cs3/config.toml", CHUNKSERVER)], "cs3/config.toml"),
            (vec![(TEMP_CLIENT_FILE, &other), ("m1/config.toml", MASTER)], "m1/config.toml"),
            (vec![(TEMP_CLIENT_FILE, &other), ("cs1/config.toml", CHUNKSERVER)], "cs1/config.toml"),
            (vec![(TEMP_CLIENT_FILE, &other), ("m2/data/identity", IDENTITY)], "m2/data"),
            (
                vec![
                    (TEMP_CLIENT_FILE, CLIENT),
                    ("cs1/config.toml", CHUNKSERVER),
                    ("cs1/data/meta.toml", ""),
                ],
                "cs1/data",
            ),
            (vec![("m1/config.toml", "[package]")], "m1/config.toml"),
            (vec![(TEMP_CLIENT_FILE, "a draft")], TEMP_CLIENT_FILE),
            (vec![("up.lock", "a note")], "up.lock"),
            (vec![(SETUP_PENDING_FILE, "a note")], SETUP_PENDING_FILE),
        ] {
            let said = format!("{:#}", with(&files).unwrap_err());
            assert!(said.contains(named) && said.contains("--dir"), "{files:?}: {said}");
        }
        let said = with(&[("m1/config.toml", MASTER), ("cs1/data/meta.toml", "")]).unwrap_err().to_string();
        assert!(said.contains(CLIENT), "{said}");
    }
}
