//! The certificate of a master. Only files in its directory decide whether the master is closed: with a
//! certificate it speaks nothing but TLS, whatever its state contains, unless the file `plain` says
//! otherwise.

use crate::config::{Config, FOUNDING_FILE};
use crate::directory::{read_if_exists, remove_if_exists};
use anyhow::{Context, bail, ensure};
use common::{Feature, Principal, Rules};
use common_net::{Credential, CredentialFile, Credentials, Plain, write_private};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub use crate::config::CREDENTIAL_FILE;

/// An empty file: this master has had a certificate, so it must not start without one.
pub const CLOSED_FILE: &str = "closed";
/// File that records whether a master with a certificate still accepts or makes connections without TLS. The
/// listener needs this before the state is loaded: clients of earlier builds take a refusal as final.
pub const PLAIN_FILE: &str = "plain";
/// File with the id of the lost master whose certificate this master borrows after a recovery from a backup.
const BORROWED_ID_FILE: &str = "shown-as";
const PLAIN_ACCEPTED: &str = "accepted\n";
const PLAIN_USED: &str = "used\n";

pub fn save(dir: &Path, file: &CredentialFile) -> anyhow::Result<()> {
    save_as(dir, CREDENTIAL_FILE, file)
}

/// Like `save`, under another file name.
pub(crate) fn save_as(dir: &Path, name: &str, file: &CredentialFile) -> anyhow::Result<()> {
    write(&dir.join(name), &toml::to_string(file)?)
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    write_private(path, text.as_bytes()).with_context(|| format!("write {}", path.display()))
}

/// Persists this master's policy for connections without TLS.
pub(crate) fn save_plain(dir: &Path, plain: Plain) -> anyhow::Result<()> {
    let path = dir.join(PLAIN_FILE);
    match plain {
        Plain::Accepted => write(&path, PLAIN_ACCEPTED),
        Plain::Used => write(&path, PLAIN_USED),
        Plain::Refused => remove_if_exists(&path).with_context(|| format!("write {}", path.display())),
    }
}

/// Records that this master borrows the certificate of the master `lost`.
pub(crate) fn save_borrowed_id(dir: &Path, lost: u64) -> anyhow::Result<()> {
    write(&dir.join(BORROWED_ID_FILE), &lost.to_string())
}

/// Whether this master has borrowed the certificate of `owner`.
fn is_borrowed_from(dir: &Path, owner: Option<Principal>) -> bool {
    let lost = std::fs::read_to_string(dir.join(BORROWED_ID_FILE)).ok().and_then(|text| text.parse().ok());
    lost.is_some_and(|lost| owner == Some(Principal::Master(lost)))
}

fn load_plain(dir: &Path) -> anyhow::Result<Plain> {
    let path = dir.join(PLAIN_FILE);
    match read_if_exists(&path, std::fs::read_to_string)?.as_deref() {
        None => Ok(Plain::Refused),
        Some(PLAIN_ACCEPTED) => Ok(Plain::Accepted),
        Some(PLAIN_USED) => Ok(Plain::Used),
        Some(_) => {
            bail!("{} is damaged: delete it, and this master demands TLS from all callers", path.display())
        }
    }
}

/// The credential of this master; empty in an open cluster.
///
/// # Errors
/// The file is lost, damaged, or belongs to another master.
pub(crate) fn load(config: &Config) -> anyhow::Result<Credentials> {
    let path = config.dir.join(CREDENTIAL_FILE);
    let closed = config.dir.join(CLOSED_FILE);
    let Some(text) = read_if_exists(&path, std::fs::read_to_string)? else {
        let exists = |path: &Path| path.try_exists().with_context(|| format!("read {}", path.display()));
        // A master that has run without a certificate is about to get one (`certificates/enable.rs`).
        let is_new = !exists(&config.dir.join("log"))?;
        if exists(&closed)? || is_new && exists(&config.dir.join(FOUNDING_FILE))? {
            bail!(missing_message(config));
        }
        return Ok(Credentials::default());
    };

    let credential = parse(&text).with_context(|| path.display().to_string())?;
    let cluster = credential.cluster();
    let owner = credential.principal();
    ensure!(cluster == config.cluster_id(), "{} is of another cluster, {cluster}", path.display());
    if owner != Some(Principal::Master(config.id)) && !is_borrowed_from(&config.dir, owner) {
        let owner = owner.map_or("nobody".into(), |owner| owner.to_string());
        bail!("{} is the credential of {owner}, not of master {}", path.display(), config.id);
    }
    if config.rules.is_some_and(|rules| !Rules(rules).has(Feature::Certificates)) {
        bail!("rules: a cluster with certificates needs {} or later", Feature::Certificates.version());
    }

    if !closed.try_exists().with_context(|| format!("read {}", closed.display()))? {
        write(&closed, "")?;
    }
    let credentials = Credentials::from(Some(credential));
    credentials.set_plain(load_plain(&config.dir)?);
    Ok(credentials)
}

fn parse(text: &str) -> anyhow::Result<std::sync::Arc<Credential>> {
    let file = CredentialFile::parse(text).map_err(anyhow::Error::msg)?;
    let credential = Credential::of(&file).map_err(anyhow::Error::msg)?;
    credential.context("it has no certificate")
}

/// The error message for a missing credential in a cluster with certificates.
pub fn missing_message(config: &Config) -> String {
    format!(
        "{} is missing, but this cluster has certificates: restore the file. If it is lost, remove this master, and add one with a \
         new id (docs/replace.md)",
        config.dir.join(CREDENTIAL_FILE).display()
    )
}

/// Lets only the owner into the directory, which contains names of files and private keys. Earlier builds
/// have left that to the umask.
pub(crate) fn restrict_to_owner(dir: &Path) -> anyhow::Result<()> {
    let mode =
        std::fs::metadata(dir).with_context(|| format!("read {}", dir.display()))?.permissions().mode();
    if mode & 0o077 != 0 {
        let only_owner = std::fs::Permissions::from_mode(mode & !0o077);
        std::fs::set_permissions(dir, only_owner).with_context(|| format!("protect {}", dir.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::founding::Founding;
    use common::{ClientNumber, ClusterId};

    #[test]
    fn a_closed_master_never_starts_without_its_own_credential() {
        let home = tempfile::TempDir::new().expect("a temporary directory");
        let dir = home.path();
        let head = "cluster = \"00000000000000aa\"\nlisten = \"a:1\"\n";
        let config = |id: u64, rest: &str| {
            Config::parse(&format!("id = {id}\n{head}dir = \"{}\"\n{rest}", dir.display()))
                .expect("it is valid")
        };
        let refused = |config: &Config| format!("{:#}", load(config).expect_err("it must not start"));
        assert!(load(&config(1, "")).expect("an open master").get().is_none());

        let mut founding = Founding::new(ClusterId(0xaa), vec!["a:1".into()]);
        let file = founding.admit(Principal::Master(1), "");
        founding.write(dir).expect("it is written");
        assert!(refused(&config(1, "")).contains("credential.toml is missing"));
        std::fs::create_dir(dir.join("log")).expect("there is space");
        assert!(load(&config(1, "")).expect("it is about to get a certificate").get().is_none());
        save(dir, &file).expect("it is written");
        assert!(load(&config(1, "")).expect("its own").get().is_some());
        for plain in [Plain::Used, Plain::Accepted, Plain::Refused] {
            save_plain(dir, plain).expect("it is written");
            assert_eq!(load(&config(1, "")).expect("its own").plain(), plain);
        }
        assert!(refused(&config(2, "")).contains("of m1, not of master 2"));
        assert!(refused(&config(1, "rules = 3")).contains("needs 4"));

        std::fs::remove_file(dir.join(FOUNDING_FILE)).expect("it is there");
        std::fs::remove_file(dir.join(CREDENTIAL_FILE)).expect("it is there");
        assert!(refused(&config(1, "")).contains("credential.toml is missing"), "it has been closed before");
        std::fs::write(dir.join(CREDENTIAL_FILE), "").expect("there is space");
        refused(&config(1, ""));
        let open = CredentialFile { authority: vec![], certificate: None, key: None, ..file };
        save(dir, &open).expect("it is written");
        assert!(refused(&config(1, "")).contains("no certificate"));
        let client = founding.admit(Principal::Client(ClientNumber(1)), "root");
        save(dir, &client).expect("it is written");
        assert!(refused(&config(1, "")).contains("not of master 1"));
    }
}
