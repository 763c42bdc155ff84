//! The immutable parameters of a mount. The first worker mounts, and writes them into the journal. Later
//! workers need no path: directories may have been renamed since.

use crate::fuse::settings::FuseSettings;
use crate::journal::words_of;
use crate::kernel::Version;
use crate::kernel::connection::{InitOffer, InitTerms};
use crate::kernel::identity::MountIdentity;
use crate::{Options, kernel};
use client::{Client, ClientFile};
use common::Feature;
use fuser::{Config, Filesystem, KernelConfig, MountOption, Request, Session, SessionACL};
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a mount waits for masters that have not agreed on their version yet. After that, it does without
/// access control lists.
const MASTER_VERSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of 64-bit words that precede the strings in the encoding.
const HEADER_WORDS: usize = 8;

#[derive(Clone, PartialEq, Eq)]
pub struct MountParameters {
    pub identity: MountIdentity,
    /// The mount's name in the masters' lists of locks and delegations.
    pub mount_name: String,
    /// What the credential file contained; empty if there is none. The file can be deleted, or hidden by the
    /// mount.
    pub credential: String,
    pub has_acls: bool,
    pub offer: InitOffer,
    pub terms: InitTerms,
}

/// A file system that answers only `INIT`, to capture the kernel's offer.
pub struct InitNegotiator {
    settings: FuseSettings,
    has_acls: bool,
    offer: Arc<OnceLock<InitOffer>>,
}

impl Filesystem for InitNegotiator {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.offer.get_or_init(|| InitOffer::of(config));
        self.settings.negotiate(config, self.has_acls);
        Ok(())
    }
}

pub fn session_config(options: &Options) -> Config {
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName(options.source.clone()), MountOption::DefaultPermissions];
    config.mount_options.push(MountOption::Subtype("cairn".into()));
    config.mount_options.extend(options.mount_options.iter().cloned());
    config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(options.threads);
    // When a worker exits, the kernel would fail the requests read from its cloned descriptors.
    config.clone_fd = false;
    config
}

impl MountParameters {
    pub async fn new(client: &Client, identity: MountIdentity, point: &Path) -> io::Result<MountParameters> {
        // Older masters refuse the feature at once. Newly upgraded masters first have to agree on a version.
        let agreed =
            tokio::time::timeout(MASTER_VERSION_TIMEOUT, client.wait_for_feature(Feature::Acls, |_| {}))
                .await;
        let name = kernel::mount_name(point);
        let has_acls = matches!(agreed, Ok(Ok(_)));
        let credential =
            identity.credential_file.as_ref().map(std::fs::read_to_string).transpose()?.unwrap_or_default();
        Ok(MountParameters {
            identity,
            mount_name: name,
            credential,
            has_acls,
            offer: InitOffer::default(),
            terms: InitTerms::default(),
        })
    }

    /// Mounts, and learns what the kernel offers. The result unmounts when it is dropped.
    pub fn mount(&mut self, point: &Path, options: &Options) -> io::Result<Session<InitNegotiator>> {
        let offer = Arc::new(OnceLock::new());
        let negotiator = InitNegotiator {
            settings: FuseSettings::new(options),
            has_acls: self.has_acls,
            offer: offer.clone(),
        };
        let session = Session::new(negotiator, point, &session_config(options))?;
        self.offer = *offer.get().expect("a session begins with it");
        if let Err(error) = kernel::set_read_ahead(point, options.read_ahead_kib) {
            tracing::warn!(%error, "cannot set the read-ahead of the kernel; sequential reads are slower");
        }
        Ok(session)
    }

    /// The client configuration. Prefers the current credential file, which has renewed certificates. Ignores
    /// a file inside a mount: reading it could deadlock, and any writer to the cluster could forge it.
    pub fn config(&self) -> io::Result<client::Config> {
        // Treat an invalid credential file like a missing one.
        self.config_from(true).or_else(|_| self.saved_config())
    }

    /// The client configuration from the copy of the credential file that was saved at mount time.
    pub fn saved_config(&self) -> io::Result<client::Config> {
        self.config_from(false)
    }

    fn config_from(&self, prefers_file: bool) -> io::Result<client::Config> {
        let MountIdentity { cluster, masters, credential_file, .. } = &self.identity;
        let config = match credential_file {
            None => client::Config::new(masters.split(',').map(String::from).collect()),
            Some(path) => {
                let is_hidden = kernel::mounts()?.iter().any(|(point, _)| path.starts_with(point));
                let present =
                    (prefers_file && !is_hidden).then(|| client::read_client_file(path).ok()).flatten();
                let credential_file = present.is_some().then(|| path.clone());
                let file = present
                    .map_or_else(|| ClientFile::parse(&self.credential), Ok)
                    .map_err(io::Error::other)?;
                client::Config {
                    credential_file,
                    ..client::Config::of_file(&file).map_err(io::Error::other)?
                }
            }
        };
        Ok(client::Config { cluster: Some(*cluster), ..config })
    }

    pub fn encode(&self) -> Vec<u8> {
        let MountParameters {
            offer: InitOffer { version: Version { major, minor }, features }, terms, ..
        } = *self;
        let words: [u64; HEADER_WORDS] = [
            major.into(),
            minor.into(),
            features,
            terms.features,
            terms.write_bytes_max.into(),
            self.has_acls.into(),
            self.mount_name.len() as u64,
            self.credential.len() as u64,
        ];
        let texts =
            [self.mount_name.as_bytes(), self.credential.as_bytes(), &self.identity.encode()].concat();
        [words.map(u64::to_le_bytes).as_flattened(), &texts].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<MountParameters> {
        let (words, texts) = bytes.split_at_checked(8 * HEADER_WORDS)?;
        let [major, minor, offered, agreed, write_bytes_max, has_acls, name_bytes, credential_bytes] =
            words_of(words).collect::<Vec<u64>>().try_into().ok()?;
        let (name, texts) = texts.split_at_checked(name_bytes as usize)?;
        let (credential, identity) = texts.split_at_checked(credential_bytes as usize)?;
        Some(MountParameters {
            identity: MountIdentity::decode(identity)?,
            mount_name: str::from_utf8(name).ok()?.into(),
            credential: str::from_utf8(credential).ok()?.into(),
            has_acls: has_acls != 0,
            offer: InitOffer {
                version: Version { major: major as u32, minor: minor as u32 },
                features: offered,
            },
            terms: InitTerms { features: agreed, write_bytes_max: write_bytes_max as u32 },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_keeps_its_format() {
        let identity = b"00000000000000ab\x007\0/home\0a:1\0";
        let bytes = [
            [7u64, 45, 0xff, 0x0f, 4096, 1, 4, 3].map(u64::to_le_bytes).as_flattened(),
            b"namekey",
            identity,
        ]
        .concat();
        let origin = MountParameters {
            identity: MountIdentity::decode(identity).unwrap(),
            mount_name: "name".into(),
            credential: "key".into(),
            has_acls: true,
            offer: InitOffer { version: Version { major: 7, minor: 45 }, features: 0xff },
            terms: InitTerms { features: 0x0f, write_bytes_max: 4096 },
        };
        assert_eq!(origin.encode(), bytes);
        assert!(MountParameters::decode(&bytes) == Some(origin));
    }
}
