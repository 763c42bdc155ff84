//! Finds out to which cluster and server the data directories belong, and writes nothing. If they disagree, the masters
//! are asked first (`chunkserver_core::server::identity`).

use crate::config::Config;
use crate::control::ask;
use crate::control::master_state_file::MasterAddrs;
use crate::directory::credential::{self, CredentialCopy, OwnCredential};
use crate::directory::{self, Meta};
use crate::io::dir_threads::DirThreads;
use crate::now;
use chunkserver_core::server::identity::{Here, Owner, ServerName, Whereabouts, choose_owner, sum_up};
use chunkserver_core::server::{DirOwner, LogThrottle, server_uuid, wait_for_directories};
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::{ClusterId, Code, Principal};
use common_net::Unanswered;
use futures::future::join_all;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use tokio::task::JoinSet;

/// If a starting server waits longer than this for its disks, it logs that.
const SLOW_DISK_WARN_AFTER: Duration = Duration::from_secs(3);
/// How long the masters have to say where a store was.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before masters that have not settled the owner are asked again.
const LOCATE_PAUSE: Duration = Duration::from_secs(1);

/// To which cluster and server the directories belong.
pub(super) struct ServerIdentity {
    pub cluster: ClusterId,
    pub uuid: Option<u128>,
    pub credential: Option<CredentialCopy>,
    /// Whether an earlier process has requested the first certificate, and may not have saved it.
    pub has_pending_key: bool,
    /// Masters' addresses that the stores have saved, and that are not in the configuration.
    pub discovered_masters: Vec<String>,
}

/// What one directory has recorded.
struct Records {
    /// `None` if there is no store, or it has an error, which is reported when the store is opened.
    store: Option<(Meta, DirOwner)>,
    credential: Option<anyhow::Result<CredentialCopy>>,
    has_pending_key: bool,
    masters: Vec<String>,
}

impl Records {
    fn read(path: &Path, configured: &[String]) -> Records {
        let with_owner = |meta: Meta| directory::read_owner(path, &meta).ok().map(|owner| (meta, owner));
        let credential = credential::read(path).inspect_err(|error| tracing::warn!("{error:#}"));
        Records {
            store: directory::read_meta(path).ok().and_then(with_owner),
            credential: credential.transpose(),
            has_pending_key: path.join(credential::PENDING_KEY_FILE).exists(),
            masters: MasterAddrs::saved(path, configured),
        }
    }

    fn dir_owner(&self) -> Option<DirOwner> {
        self.store.as_ref().map(|(_, owner)| *owner)
    }

    fn intact_credential(&self) -> Option<&CredentialCopy> {
        self.credential.as_ref()?.as_ref().ok()
    }

    fn cluster(&self) -> Option<ClusterId> {
        let of_store = self.store.as_ref().and_then(|(meta, _)| meta.cluster_id());
        of_store.or_else(|| Some(self.intact_credential()?.latest.credential.cluster()))
    }

    fn owner(&self) -> Option<Owner> {
        let server = match self.intact_credential().and_then(|copy| copy.latest.credential.principal()) {
            Some(Principal::Server(id)) => ServerName::Certified(id),
            _ => ServerName::Uuid(self.dir_owner()?.server?),
        };
        Some(Owner { cluster: self.cluster()?, server })
    }

    /// Asks one master, or the leader that it names. A search among several would hide their refusals for as long as
    /// one is silent, and that one may be gone for good.
    async fn whereabouts(&self, cluster: ClusterId, addr: &String, configured: &[String]) -> Whereabouts {
        // The masters that only another directory knows may be those of a stray disk's cluster.
        if !self.masters.is_empty() && !self.masters.contains(addr) && !configured.contains(addr) {
            return Whereabouts::Unanswered;
        }

        let credentials = OwnCredential::new(self.intact_credential().cloned()).to_masters;
        let masters = credential::masters(cluster, credentials, vec![addr.into()]);
        let store = self.dir_owner().filter(|owner| owner.has_store_id);
        let request = StoreRequest::FindStore { uuid: store.map_or(0, |owner| owner.uuid) };
        let refusal = match ask(&masters, &request, LOCATE_TIMEOUT).await {
            Ok(StoreReply::StoreFound { addr, server_live_at }) => {
                return Whereabouts::Located { addr, server_live_at };
            }
            Ok(StoreReply::Refused { refusal, .. }) | Err(Unanswered::Refused(refusal)) => refusal,
            Ok(_) | Err(Unanswered::Late { .. }) => return Whereabouts::Unanswered,
        };
        match refusal.code {
            Code::NoSuchStore if store.is_none() => Whereabouts::New,
            // The store has passed to another server, or the masters are of an earlier build, or being recovered.
            Code::NoSuchStore | Code::NotInSession | Code::BadBody | Code::Unexpected => Whereabouts::Unknown,
            Code::NotLeader | Code::Unavailable | Code::Deadline | Code::Busy | Code::Shutdown => {
                Whereabouts::Unanswered
            }
            _ => Whereabouts::Foreign,
        }
    }
}

pub(super) async fn identity(dirs: &[DirThreads], config: &Config) -> anyhow::Result<ServerIdentity> {
    let mut all = read_directories(dirs, &config.masters).await;
    let owner = confirmed_owner(&all, config).await;
    let cluster = owner.map(|owner| owner.cluster).or_else(|| all.iter().find_map(Records::cluster));
    all.retain(|dir| dir.cluster().is_none() || dir.cluster() == cluster);

    let is_ours = |dir: &Records| match (dir.owner(), owner) {
        (
            Some(Owner { server: ServerName::Uuid(_), .. }),
            Some(Owner { server: ServerName::Certified(_), .. }),
        ) => true,
        (named, _) => named.is_none() || named == owner,
    };
    let uuid =
        server_uuid(&Vec::from_iter(all.iter().filter(|dir| is_ours(dir)).filter_map(Records::dir_owner)));
    let has_pending_key = all.iter().any(|dir| dir.has_pending_key);
    let mut discovered_masters = Vec::from_iter(all.iter().flat_map(|dir| dir.masters.clone()));
    discovered_masters.retain(|addr| !config.masters.contains(addr));
    common::cold::sort(&mut discovered_masters);
    discovered_masters.dedup();

    let mut copies = Vec::from_iter(all.into_iter().filter_map(|dir| Some((is_ours(&dir), dir.credential?))));
    // Prefer the newest copy: a disk that was offline during a renewal has an old certificate.
    common::cold::sort_by_key(&mut copies, |(_, copy)| {
        Reverse(copy.as_ref().ok().and_then(|copy| copy.modified_at))
    });
    let credential = choose_credential(copies)?;
    Ok(ServerIdentity {
        cluster: cluster.unwrap_or(ClusterId(0)),
        uuid,
        has_pending_key: has_pending_key && credential.is_none(),
        credential,
        discovered_masters,
    })
}

/// The records of the directories that answer in time, in the order of the configuration.
async fn read_directories(dirs: &[DirThreads], masters: &[String]) -> Vec<Records> {
    let mut reads = JoinSet::new();
    for (at, dir) in dirs.iter().cloned().enumerate() {
        let masters = masters.to_vec();
        reads.spawn(async move { (at, dir.run(move |path| Records::read(path, &masters)).await) });
    }
    let mut found = BTreeMap::<usize, Records>::new();
    let owners =
        |found: &BTreeMap<usize, Records>| Vec::from_iter(found.values().filter_map(Records::dir_owner));
    let began = now();
    let mut quiet_for = Some(SLOW_DISK_WARN_AFTER);
    while let Some(left) = wait_for_directories(&owners(&found), dirs.len() - found.len(), now().since(began))
    {
        let left = Duration::from_nanos(left.0);
        match tokio::time::timeout(quiet_for.map_or(left, |quiet| quiet.min(left)), reads.join_next()).await {
            Ok(Some(Ok((at, records)))) => drop(found.insert(at, records)),
            Ok(_) => break,
            Err(_) => {
                if quiet_for.take().is_some() {
                    let silent = dirs.iter().enumerate().filter(|(at, _)| !found.contains_key(at));
                    let paths = Vec::from_iter(silent.map(|(_, dir)| dir.to_string()));
                    tracing::warn!(
                        ?paths,
                        "waits for disks that do not answer: they may say which server this is; check them with dmesg"
                    );
                }
            }
        }
    }
    found.into_values().collect()
}

/// The owner that the directories name. If they name several, this waits until the masters accept one.
async fn confirmed_owner(all: &[Records], config: &Config) -> Option<Owner> {
    let mut named = Vec::from_iter(all.iter().filter_map(|dir| Some((dir.owner()?, dir))));
    // A directory that lacks its copy of the credential names no second server.
    let is_certified = |owner: &Owner| matches!(owner.server, ServerName::Certified(_));
    let certified =
        Vec::from_iter(named.iter().filter(|(owner, _)| is_certified(owner)).map(|(o, _)| o.cluster));
    named.retain(|(owner, _)| is_certified(owner) || !certified.contains(&owner.cluster));
    let (first, _) = *named.first()?;
    if named.iter().all(|(owner, _)| *owner == first) {
        return Some(first);
    }

    let first_port = u32::from(config.port);
    let ports = if first_port == 0 { 0..0 } else { first_port..first_port + config.data.len() as u32 };
    let here = Here { ip: config.bind, ports };
    let addrs = BTreeSet::from_iter(config.masters.iter().chain(all.iter().flat_map(|dir| &dir.masters)));
    let mut reminder = LogThrottle::default();
    loop {
        let asked = named.iter().map(|(owner, dir)| {
            join_all(addrs.iter().map(|addr| dir.whereabouts(owner.cluster, addr, &config.masters)))
        });
        let answers =
            Vec::from_iter(named.iter().map(|(owner, _)| *owner).zip(sum_up(&join_all(asked).await)));
        if let Some(owner) = choose_owner(&answers, &here) {
            tracing::warn!(
                ?owner,
                "the disks name different servers; the masters have settled which one this is"
            );
            return Some(owner);
        }
        if reminder.is_due(now()) {
            tracing::warn!(
                ?answers,
                "the disks name different servers or clusters: waiting for masters that accept one of them"
            );
        }
        tokio::time::sleep(LOCATE_PAUSE).await;
    }
}

/// Chooses the server's credential: the first intact copy, preferably from one of its own disks (`true`).
/// Fails if all copies are damaged, since without a credential the server's ports would be open to everybody.
fn choose_credential<T>(mut copies: Vec<(bool, anyhow::Result<T>)>) -> anyhow::Result<Option<T>> {
    common::cold::sort_by_key(&mut copies, |(is_ours, copy)| (copy.is_err(), !is_ours));
    copies.into_iter().next().map(|(_, copy)| copy).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta(uuid: u128) -> String {
        let meta = Meta {
            format: directory::FORMAT,
            cluster: "1f".into(),
            uuid: format!("{uuid:032x}"),
            store: uuid as u32,
            incarnation: 1,
            segment_bytes: 0,
            log_segment_bytes: 0,
            generation: 0,
            stores: vec![],
        };
        toml::to_string(&meta).unwrap()
    }

    /// The directories are from a build that did not record the server's uuid, so the lowest uuid of the
    /// directories is that of the server.
    #[test]
    fn a_disk_that_answers_late_does_not_change_which_server_it_is() {
        let dir = tempfile::TempDir::new().unwrap();
        let dirs = ["fast", "slow"].map(|name| dir.path().join(name));
        dirs.iter().for_each(|dir| std::fs::create_dir(dir).unwrap());
        std::fs::write(dirs[0].join("meta.toml"), meta(7)).unwrap();
        // A reader of a pipe waits until something is written to it.
        let slow = dirs[1].join("meta.toml");
        rustix::fs::mkfifoat(rustix::fs::CWD, &slow, rustix::fs::Mode::RWXU).unwrap();
        let answers = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(2500));
            std::fs::write(slow, meta(5)).unwrap();
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let dirs = dirs.map(|dir| DirThreads::start(&dir).unwrap());
        let config = toml::from_str("masters = []\nrack = \"r1\"\ndata = []").unwrap();
        let found = runtime.block_on(identity(&dirs, &config)).unwrap();
        answers.join().unwrap();
        assert_eq!((found.cluster, found.uuid), (ClusterId(0x1f), Some(5)));
    }

    #[test]
    fn a_server_uses_its_own_credential_and_does_not_start_with_a_damaged_one_alone() {
        let damaged = || Err(anyhow::anyhow!("damaged"));
        let used = |copies| choose_credential::<u32>(copies).map_err(|error| error.to_string());
        assert_eq!(used(vec![]), Ok(None));
        assert_eq!(used(vec![(true, damaged()), (false, Ok(1)), (true, Ok(2)), (true, Ok(3))]), Ok(Some(2)));
        assert_eq!(used(vec![(true, damaged()), (false, Ok(1))]), Ok(Some(1)));
        assert_eq!(used(vec![(true, damaged())]), Err("damaged".into()));
    }
}
