//! Gives the masters of an open cluster certificates while they run. `cairn admin security permissive` writes
//! the file `founding` into the directory of one master. That master takes the lead, signs for the others,
//! and writes the authority to the log.
//!
//! The log then contains the authority's private key, and whoever reads that on the network can make
//! certificates. So each master first promises to call no other one without TLS any more (`Plain::Accepted`),
//! and only then the authority is logged. If the procedure is interrupted, it restarts and reuses the
//! certificates already issued.

use crate::certificates::{founding, rotation};
use crate::config::{CREDENTIAL_FILE, FOUNDING_FILE};
use crate::directory::{credential, remove_if_exists};
use crate::raft::members;
use crate::server::Master;
use anyhow::{Context, anyhow, bail, ensure};
use common::wire::access::{AccessReply, AccessRequest, Applicant, Role};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{ClusterId, Code, Feature, PeerIdentity, Principal, PublicKey};
use common_net::{Authority, Conn, Credential, CredentialFile, Plain, Token, join};
use futures::future::try_join_all;
use master_core::{AccessCommand, Command, InitialMember, Reply};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a master checks for the file `founding`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long another master has to accept a connection and to answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for another master to obtain its certificate. That master's own timeout is shorter.
const CERTIFY_TIMEOUT: Duration = Duration::from_secs(40);
/// Timeout for this master to become the leader, and for a follower to reconnect with TLS.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval while waiting for a change of leader or for a follower.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);
/// A master accepts connections without TLS for this long after its state has left permissive mode: just
/// after a start, the state may be stale. The leader refuses the requests on such connections anyway.
const REFUSE_PLAIN_AFTER: Duration = Duration::from_secs(60);
/// File that holds a master's new certificate until the master uses it.
const JOIN_FILE: &str = "joining.toml";

/// In-memory state of a master while certificates are being enabled.
#[derive(Default)]
pub struct TlsRollout {
    dir: PathBuf,
    pending: Mutex<Option<PendingAuthority>>,
    /// Held while this master gets a certificate.
    join_lock: tokio::sync::Mutex<()>,
    /// Held while the file `founding` is changed.
    founding_lock: tokio::sync::Mutex<()>,
}

/// An authority that is not in the log yet, with which this master signs the other masters' certificates.
struct PendingAuthority {
    authority: Authority,
    /// The masters currently invited to request a certificate. No others get one, because any caller can
    /// claim any master's id.
    invited_masters: BTreeSet<u64>,
    /// The first key that each master presented. The file `founding` preserves these across restarts.
    master_keys: BTreeMap<u64, PublicKey>,
}

impl TlsRollout {
    pub fn new(dir: PathBuf) -> TlsRollout {
        TlsRollout { dir, ..TlsRollout::default() }
    }

    /// Reads the credential file `name` from this master's directory.
    fn read_credential(&self, name: &str) -> Option<CredentialFile> {
        CredentialFile::parse(&std::fs::read_to_string(self.dir.join(name)).ok()?).ok()
    }

    /// Whether this master has a certificate of this authority.
    fn has_certificate_of(&self, authority: &PublicKey) -> bool {
        self.read_credential(CREDENTIAL_FILE).is_some_and(|file| is_signed_by(&file, authority))
    }

    fn remove_file(&self, name: &str) -> anyhow::Result<()> {
        let path = self.dir.join(name);
        remove_if_exists(&path).with_context(|| format!("delete {}", path.display()))
    }

    fn begin(&self, private: &common::Secret, founders: &[InitialMember]) -> anyhow::Result<()> {
        let authority = Authority::from_secret(private).map_err(anyhow::Error::msg)?;
        let key_of_master = |founder: &InitialMember| match founder.who {
            Principal::Master(id) => Some((id, founder.key)),
            Principal::Server(_) | Principal::Client(_) => None,
        };
        let keys = founders.iter().filter_map(key_of_master).collect();
        *self.pending.lock() =
            Some(PendingAuthority { authority, invited_masters: BTreeSet::new(), master_keys: keys });
        Ok(())
    }

    /// Grants or withdraws a master's permission to request a certificate.
    fn set_invited(&self, id: u64, is_invited: bool) {
        if let Some(signing) = &mut *self.pending.lock() {
            if is_invited {
                signing.invited_masters.insert(id)
            } else {
                signing.invited_masters.remove(&id)
            };
        }
    }

    /// Withdraws all invitations, including those whose requests were cancelled.
    fn withdraw_invitations(&self) {
        if let Some(signing) = &mut *self.pending.lock() {
            signing.invited_masters.clear();
        }
    }

    fn key_of(&self, id: u64) -> Option<PublicKey> {
        self.pending.lock().as_ref()?.master_keys.get(&id).copied()
    }

    /// Checks that a master presents the key that was first certified for its id.
    fn check_key(&self, id: u64, key: PublicKey) -> anyhow::Result<()> {
        ensure!(self.key_of(id).is_none_or(|known| known == key), "{}", key_conflict_message(id));
        Ok(())
    }

    /// Persists the key of a master before it gets a certificate. `false` if another key was first.
    async fn record_key(&self, id: u64, key: PublicKey) -> anyhow::Result<bool> {
        let _writing = self.founding_lock.lock().await;
        if let Some(known) = self.key_of(id) {
            return Ok(known == key);
        }
        let dir = self.dir.clone();
        common_net::task::spawn_blocking(move || {
            let Some(AccessCommand::Found { authority, mut members }) = founding::read(&dir)? else {
                bail!("the command was withdrawn");
            };
            members.push(founder(id, key));
            founding::save(&dir, &AccessCommand::Found { authority, members })
        })
        .await??;
        if let Some(signing) = &mut *self.pending.lock() {
            signing.master_keys.insert(id, key);
        }
        Ok(true)
    }

    /// Signs a certificate for a master that was invited to request one.
    async fn sign(&self, cluster: ClusterId, applicant: &Applicant) -> Option<MasterReply> {
        let Role::Master { id: Some(id) } = applicant.role else { return None };
        let is_invited = |signing: &PendingAuthority| signing.invited_masters.contains(&id);
        if !self.pending.lock().as_ref().is_some_and(is_invited) {
            return None;
        }
        match self.record_key(id, applicant.key).await {
            Ok(true) => {}
            Ok(false) => return Some(MasterReply::refused(Code::Exists, key_conflict_message(id))),
            Err(error) => return Some(MasterReply::refused(Code::Unavailable, format!("{error:#}"))),
        }
        let pending = self.pending.lock();
        let authority = &pending.as_ref()?.authority;
        let who = Principal::Master(id);
        Some(MasterReply::Access(AccessReply::Certificate {
            who,
            der: authority.sign(cluster, who, &applicant.key),
            authorities: vec![authority.public()],
        }))
    }
}

fn founder(id: u64, key: PublicKey) -> InitialMember {
    InitialMember { who: Principal::Master(id), key, name: String::new() }
}

fn key_conflict_message(id: u64) -> String {
    format!(
        "another host has taken the certificate of master {id}: delete the file `founding` in the directory of the master on \
         which this began, and `admin.toml`, which the command has written, and repeat the command"
    )
}

fn is_signed_by(file: &CredentialFile, authority: &PublicKey) -> bool {
    file.certificate.is_some() && file.authority == [authority.to_string()]
}

/// Background task that enables certificates once the file `founding` appears.
pub async fn run(master: Arc<Master>, rollout: Arc<TlsRollout>) {
    let mut last = String::new();
    let mut refused_since = None;
    let mut is_followed = master.credentials.get().is_some();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_founded = || master.leader.state().access().has_authority();
        if !is_followed && master.credentials.get().is_some() && is_founded() {
            tracing::info!("this master knows the authority");
            is_followed = true;
            common_net::task::spawn(rotation::follow(master.clone()));
        }
        let why = match step(&master, &rollout, &mut refused_since).await {
            Ok(()) => String::new(),
            Err(error) => format!("{error:#}"),
        };
        if !why.is_empty() && why != last {
            tracing::warn!(%why, "the masters have no certificates yet: trying again");
        }
        last = why;
    }
}

async fn step(
    master: &Master,
    rollout: &TlsRollout,
    refused_since: &mut Option<Instant>,
) -> anyhow::Result<()> {
    update_plain_policy(master, refused_since).await?;
    // A new cluster that begins with certificates is founded by `founding.rs`.
    if !master.credentials.accept_plain() {
        return Ok(());
    }
    match founding::read(&master.dir)? {
        Some(AccessCommand::Found { authority, members }) => {
            let done = enable_certificates(master, rollout, authority, members).await;
            rollout.withdraw_invitations();
            done
        }
        _ => Ok(()),
    }
}

/// Accepts callers without TLS as long as the replicated state is permissive.
async fn update_plain_policy(master: &Master, refused_since: &mut Option<Instant>) -> anyhow::Result<()> {
    let (is_founded, is_permissive) = {
        let state = master.leader.state();
        (state.access().has_authority(), state.access().is_permissive())
    };
    if !is_founded || master.credentials.get().is_none() {
        return Ok(());
    }
    if is_permissive {
        *refused_since = None;
        if master.credentials.plain() != Plain::Accepted {
            set_plain(master, Plain::Accepted).await?;
        }
    } else if master.credentials.plain() != Plain::Refused
        && refused_since.get_or_insert_with(Instant::now).elapsed() > REFUSE_PLAIN_AFTER
    {
        set_plain(master, Plain::Refused).await?;
    }
    Ok(())
}

async fn set_plain(master: &Master, plain: Plain) -> anyhow::Result<()> {
    // The disk may be slow, and Raft must not wait for it.
    let dir = master.dir.clone();
    common_net::task::spawn_blocking(move || credential::save_plain(&dir, plain)).await??;
    master.credentials.set_plain(plain);
    Ok(())
}

/// Starts using a new certificate. Peers that have none are still called without TLS.
async fn install_certificate(master: &Master, file: &CredentialFile) -> anyhow::Result<()> {
    let credential = Credential::of(file).map_err(anyhow::Error::msg)?.context("there is no certificate")?;
    // Write the file `plain` first: without it, a master that has a certificate makes only TLS connections.
    set_plain(master, Plain::Used).await?;
    let dir = master.dir.clone();
    let file = file.clone();
    common_net::task::spawn_blocking(move || credential::save(&dir, &file)).await??;
    master.credentials.set(credential);
    Ok(())
}

/// Gives all masters certificates and the cluster its authority.
async fn enable_certificates(
    master: &Master,
    rollout: &TlsRollout,
    authority: master_core::AuthorityKey,
    mut founders: Vec<InitialMember>,
) -> anyhow::Result<()> {
    let public = authority.public;
    let state = || master.leader.state();
    if state().access().has_authority() {
        return rollout.remove_file(FOUNDING_FILE);
    }
    let term = take_lead(master).await?;
    let _turn = master.membership_lock.lock().await;
    master.leader.ensure_linearizable().await.map_err(|_| anyhow!("this master does not lead any more"))?;
    if state().access().has_authority() {
        return rollout.remove_file(FOUNDING_FILE);
    }
    ensure!(state().has(Feature::Certificates), "not all masters know certificates: upgrade them first");

    rollout.begin(&authority.private, &founders)?;
    certify_itself(master, rollout, &public).await?;
    let others: Vec<u64> = members(&master.leader.raft).into_keys().filter(|id| *id != master.id).collect();
    tracing::info!("this master has a certificate; the others get theirs");
    try_join_all(others.iter().map(|id| certify(master, rollout, *id, public))).await?;
    tracing::info!("all masters have certificates");

    let own = master.credentials.get().and_then(|own| own.key()).context("this master has no certificate")?;
    let mut keys = BTreeMap::from([(master.id, own)]);
    for id in others {
        // One after another, so that a majority always follows this master.
        keys.insert(id, require_tls_of(master, rollout, id, public).await?);
    }
    set_plain(master, Plain::Accepted).await?;
    tracing::info!("the masters call each other by TLS only");

    founders.retain(|founder| !matches!(founder.who, Principal::Master(_)));
    founders.extend(keys.into_iter().map(|(id, key)| founder(id, key)));
    for command in
        [AccessCommand::SetPermissive { on: true }, AccessCommand::Found { authority, members: founders }]
    {
        match master.leader.propose(Command::Access(command), Some(term)).await {
            Ok(Reply::Client(MasterReply::Done)) => {}
            Ok(Reply::Client(MasterReply::Refused { code, about, .. })) => bail!("{about}: {code}"),
            Ok(_) => bail!("unexpected answer"),
            Err(_) => bail!("this master does not lead any more"),
        }
    }
    tracing::info!("the cluster has certificates, and still serves callers without one");
    rollout.remove_file(FOUNDING_FILE)
}

/// Asks the leader to hand over to this master, and returns the term in which it leads.
async fn take_lead(master: &Master) -> anyhow::Result<u64> {
    if let Some(term) = master.leader.leading_term() {
        return Ok(term);
    }
    let leader = master.leader.current_leader().context("no master leads")?;
    let (conn, _) = master.peers.dial(leader, REPLY_TIMEOUT).await?;
    call_peer(&conn, &MasterRequest::TransferLeader { id: master.id }, FOLLOW_TIMEOUT).await?;
    let began = Instant::now();
    loop {
        match master.leader.leading_term() {
            Some(term) => return Ok(term),
            None if began.elapsed() > FOLLOW_TIMEOUT => bail!("master {leader} does not hand over"),
            None => tokio::time::sleep(RECHECK_INTERVAL).await,
        }
    }
}

/// Sends a request to another master, and fails unless the reply is `Done`.
pub(crate) async fn call_peer(conn: &Conn, request: &MasterRequest, limit: Duration) -> anyhow::Result<()> {
    match conn.call::<_, MasterReply>(request, 0, vec![], limit).await?.0 {
        MasterReply::Done => Ok(()),
        MasterReply::Refused { code, about, .. } if about.is_empty() => bail!("{code}"),
        MasterReply::Refused { code, about, .. } => bail!("{code}: {about}"),
        other => bail!("unexpected answer: {other:?}"),
    }
}

/// Issues this master's own certificate, unless it already has one.
async fn certify_itself(master: &Master, rollout: &TlsRollout, public: &PublicKey) -> anyhow::Result<()> {
    if rollout.has_certificate_of(public) {
        return Ok(());
    }
    ensure!(
        master.credentials.may_call_plain(),
        "the masters have agreed on the authority of another attempt. Start the master again on which it began. If that is lost, stop all \
         masters, delete `credential.toml`, `closed` and `plain` in their directories, and start them: the cluster is open again"
    );
    let addrs = master.master_addrs();
    let file = {
        let pending = rollout.pending.lock();
        let signing = pending.as_ref().context("there is no authority")?;
        signing.authority.credential(master.cluster, &addrs, Principal::Master(master.id)).0
    };
    install_certificate(master, &file).await
}

/// Asks another master to obtain its certificate, unless it has one.
async fn certify(master: &Master, rollout: &TlsRollout, id: u64, authority: PublicKey) -> anyhow::Result<()> {
    let done = async {
        let (conn, _) = master.peers.dial(id, REPLY_TIMEOUT).await?;
        if let PeerIdentity::Member { key, .. } = conn.identity() {
            return rollout.check_key(id, key);
        }
        rollout.set_invited(id, true);
        let done = call_peer(&conn, &close_request(authority), CERTIFY_TIMEOUT).await;
        rollout.set_invited(id, false);
        done
    };
    done.await.with_context(|| format!("master {id} gets no certificate"))
}

/// Asks another master to make only TLS connections from now on. Returns that master's key.
async fn require_tls_of(
    master: &Master,
    rollout: &TlsRollout,
    id: u64,
    authority: PublicKey,
) -> anyhow::Result<PublicKey> {
    let done = async {
        let (conn, _) = master.peers.dial(id, REPLY_TIMEOUT).await?;
        let PeerIdentity::Member { key, .. } = conn.identity() else { bail!("it speaks no TLS yet") };
        rollout.check_key(id, key)?;
        call_peer(&conn, &close_request(authority), REPLY_TIMEOUT).await?;
        let began = Instant::now();
        loop {
            let group = master
                .leader
                .members_within(began.elapsed())
                .context("this master does not lead any more")?;
            match group.all.get(&id) {
                Some(member) if member.live => return Ok(key),
                _ if began.elapsed() > FOLLOW_TIMEOUT => bail!("it does not follow by TLS"),
                _ => tokio::time::sleep(RECHECK_INTERVAL).await,
            }
        }
    };
    done.await.with_context(|| format!("master {id}"))
}

fn close_request(authority: PublicKey) -> MasterRequest {
    MasterRequest::Access(AccessRequest::Close { authority })
}

/// Handles the requests between masters that precede the authority's log entry. `None` for all other
/// requests.
pub async fn answer(
    master: &Master,
    rollout: &TlsRollout,
    caller: &PeerIdentity,
    request: &MasterRequest,
) -> Option<MasterReply> {
    let MasterRequest::Access(request) = request else { return None };
    match request {
        AccessRequest::Join { applicant, .. } if *caller == PeerIdentity::Stranger => {
            rollout.sign(master.cluster, applicant).await
        }
        AccessRequest::Close { authority } => {
            Some(match on_close(master, rollout, caller, authority).await {
                Ok(()) => MasterReply::Done,
                Err(error) => MasterReply::refused(Code::Unavailable, format!("{error:#}")),
            })
        }
        _ => None,
    }
}

/// Handles the leader's `Close` request. Without TLS, the request makes this master fetch a certificate.
/// Anybody can send that request, so the certificate is fetched from the known leader. With TLS, the request
/// makes this master stop opening plain connections.
async fn on_close(
    master: &Master,
    rollout: &TlsRollout,
    caller: &PeerIdentity,
    authority: &PublicKey,
) -> anyhow::Result<()> {
    // Wait for an earlier attempt, as the leader may have restarted during it. The leader signs only while
    // its `Close` request is pending here.
    let _turn = rollout.join_lock.lock().await;
    let is_founded = master.leader.state().access().has_authority();
    ensure!(!is_founded, "the cluster has an authority");

    let other = master.leader.current_leader().filter(|leader| *leader != master.id);
    let leader = other.context("no other master leads")?;
    match caller {
        PeerIdentity::Open if master.credentials.may_call_plain() => {}
        PeerIdentity::Member { who, .. } if *who == Principal::Master(leader) => {
            ensure!(
                rollout.has_certificate_of(authority),
                "this master has no certificate of this authority"
            );
            return set_plain(master, Plain::Accepted).await;
        }
        _ => bail!("only the leader may ask for this"),
    }
    if rollout.has_certificate_of(authority) {
        return Ok(());
    }

    // The command was run on two hosts. The authority with the lower public key wins on all masters.
    if let Some(AccessCommand::Found { authority: own, .. }) = founding::read(&rollout.dir)?
        && own.public != *authority
    {
        ensure!(own.public > *authority, "the same command was given on this host");
    }

    let group = members(&master.leader.raft);
    let addr = group.get(&leader).context("the leader is no member")?.addr.clone();
    if rollout
        .read_credential(JOIN_FILE)
        .is_some_and(|file| file.certificate.is_some() && !is_signed_by(&file, authority))
    {
        rollout.remove_file(JOIN_FILE)?;
    }

    // The leader requires no token secret: it signs only for the members of its group.
    let token = Token::new(addr, master.cluster, *authority);
    let path = rollout.dir.join(JOIN_FILE);
    tokio::select! {
        joined = join(&token, Role::Master { id: Some(master.id) }, &path) => joined?,
        () = wait_for_other_leader(master, leader) => bail!("another master leads now"),
    };

    let file = rollout.read_credential(JOIN_FILE).context("the certificate was not saved")?;
    install_certificate(master, &file).await?;
    rollout.remove_file(FOUNDING_FILE)?;
    rollout.remove_file(JOIN_FILE)
}

/// Waits until a master other than `leader` leads.
async fn wait_for_other_leader(master: &Master, leader: u64) {
    while master.leader.current_leader().is_none_or(|now| now == leader) {
        tokio::time::sleep(RECHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common_net::new_key;

    /// Anybody who reaches the port can name any master.
    #[tokio::test]
    async fn a_master_gets_a_certificate_only_while_it_is_asked_and_only_for_its_first_key() {
        let home = tempfile::TempDir::new().expect("a temporary directory");
        founding::Founding::new(ClusterId(1), vec![]).write(home.path()).expect("there is space");
        let begin = || {
            let Ok(Some(AccessCommand::Found { authority, members })) = founding::read(home.path()) else {
                panic!("the file is there")
            };
            let rollout = TlsRollout::new(home.path().into());
            rollout.begin(&authority.private, &members).expect("the key is valid");
            rollout
        };
        let keys = [new_key().1, new_key().1];
        let applicant =
            |n: usize| Applicant { key: keys[n], role: Role::Master { id: Some(2) }, name: "h".into() };
        let rollout = begin();
        assert_eq!(rollout.sign(ClusterId(1), &applicant(1)).await, None, "master 2 was not asked");
        rollout.set_invited(2, true);
        for _ in 0..2 {
            let signed = rollout.sign(ClusterId(1), &applicant(0)).await;
            assert!(
                matches!(signed, Some(MasterReply::Access(AccessReply::Certificate { .. }))),
                "{signed:?}"
            );
        }
        let again = begin();
        again.set_invited(2, true);
        for rollout in [rollout, again] {
            let refused = rollout.sign(ClusterId(1), &applicant(1)).await;
            assert!(matches!(refused, Some(MasterReply::Refused { code: Code::Exists, .. })), "{refused:?}");
            assert!(rollout.check_key(2, keys[1]).is_err() && rollout.check_key(2, keys[0]).is_ok());
            rollout.withdraw_invitations();
            assert_eq!(rollout.sign(ClusterId(1), &applicant(0)).await, None, "it is over");
        }
    }
}
