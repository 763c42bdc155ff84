//! Follows rotations of the authority: this master trusts the authorities that the state names, replaces its
//! key, and has a certificate of the earliest authority until the rotation ends (`Access::authority_for`).

mod acceptance;
mod trust;

use crate::certificates::enable;
use crate::config::CREDENTIAL_FILE;
use crate::directory::{credential, read_if_exists};
use crate::server::Master;
use anyhow::{Context, bail};
use common::wire::access::AccessRequest;
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{Feature, PeerIdentity, Principal, PublicKey};
use common_net::{Authority, Credential, CredentialFile, new_key, public_key};
use master_core::{AccessCommand, Command, Reply};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use trust::{RetiredAuthorities, is_state_older};

pub use acceptance::CertificateAcceptance;

/// How often the state is compared with the credential file.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether a rotation has begun or ended. Short, because new members wait for the masters.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A master that has had no contact with other masters for this time may have missed the end of a rotation.
/// The others then accept only a certificate of the latest authority.
const ISOLATED_AFTER: Duration = Duration::from_secs(10);
/// How long the leader has to accept a connection, and to answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// File that holds this master's new key until the key is certified.
const NEW_KEY_FILE: &str = "new-key.toml";
/// Maximum number of members in one `Renewed` log entry.
const RENEWED_PER_ENTRY_MAX: usize = 1024;

/// Background task that keeps this master's credential up to date. Returns at once if there is no credential.
pub async fn follow(master: Arc<Master>) {
    let Some(mut seen) = master.credentials.get().map(|own| own.authorities().to_vec()) else { return };
    let mut last = String::new();
    let mut ended = RetiredAuthorities::default();
    loop {
        wait_for_change(&master, &mut seen).await;
        // Local steps come first. All steps run even if one fails: a rotation must also end for a master that
        // could not replace its key.
        let renewed = renew_credential(&master, &mut ended).await;
        let replaced = replace_key(&master).await;
        record_renewed(&master).await;
        let named = save_master_addrs(&master).await;
        let why =
            renewed.and(replaced).and(named).map_or_else(|error| format!("{error:#}"), |()| String::new());
        if !why.is_empty() && why != last {
            tracing::warn!(%why, "cannot renew this master's certificate: trying again");
        }
        last = why;
    }
}

/// Waits for `POLL_INTERVAL`, or until the state has other authorities than those `seen` last.
async fn wait_for_change(master: &Master, seen: &mut Vec<PublicKey>) {
    let began = Instant::now();
    while began.elapsed() < POLL_INTERVAL {
        tokio::time::sleep(ROTATION_POLL_INTERVAL).await;
        let trusted = trusted_authorities(master);
        if trusted != *seen && !is_state_older(seen, &trusted) {
            *seen = trusted;
            return;
        }
    }
}

/// The authorities in the state, the latest first.
fn trusted_authorities(master: &Master) -> Vec<PublicKey> {
    master.leader.state().access().trusted_keys()
}

/// Keeps the addresses of all masters in the credential file: an administrator uses it when the first master
/// is lost.
async fn save_master_addrs(master: &Master) -> anyhow::Result<()> {
    let mut masters = master.master_addrs();
    common::cold::sort(&mut masters);
    let text = std::fs::read_to_string(master.dir.join(CREDENTIAL_FILE))?;
    let mut file = CredentialFile::parse(&text).map_err(anyhow::Error::msg)?;
    common::cold::sort(&mut file.masters);
    if masters.is_empty() || masters == file.masters {
        return Ok(());
    }
    file.masters = masters;
    save(&master.dir, CREDENTIAL_FILE, &file).await
}

/// As the leader, writes to the log which members have shown a certificate of the latest authority. The next
/// leader would not know it otherwise, and the rotation could not be finished before all of them have
/// contacted the new leader.
async fn record_renewed(master: &Master) {
    // This also runs after a rotation has ended: a member may not have shown its new certificate until then.
    let (Some(term), Some(authority)) = (master.leader.leading_term(), master.latest_authority()) else {
        return;
    };
    let mut members = master.last_uses.with_certificate_of(authority);
    {
        let state = master.leader.state();
        if !state.has(Feature::LimitedClients) {
            return;
        }
        let access = state.access();
        members.retain(|who| !matches!(who, Principal::Master(_)) && access.needs_renewal(*who));
        members.retain(|who| access.key_of(*who).is_some());
    }
    members.truncate(RENEWED_PER_ENTRY_MAX);
    if !members.is_empty() {
        // Without a majority nothing is decided, and the next round tries again.
        let command = Command::Access(AccessCommand::Renewed { authority, members });
        let _ = master.leader.propose(command, Some(term)).await;
    }
}

/// Registers a new key for this master, once per rotation: anybody who has read its disk knows the current
/// key.
async fn replace_key(master: &Master) -> anyhow::Result<()> {
    let Some(own) = master.credentials.get() else { return Ok(()) };
    let needs_one = {
        let state = master.leader.state();
        let access = state.access();
        let who = Principal::Master(master.id);
        // Wait until the credential has the new authority. Registering the key lets the rotation end, and a
        // credential that had missed the rotation's start would make the state look stale for ever.
        let has_followed = own.authorities().starts_with(&access.trusted_keys());
        has_followed
            && state.has(Feature::LimitedClients)
            && access.needs_renewal(who)
            && access.key_of(who).is_some()
    };
    if !needs_one {
        return Ok(());
    }

    let key = match pending_key(&master.dir)? {
        Some((_, key)) if Some(key) != own.key() => key,
        _ => {
            let (secret, key) = new_key();
            let file = CredentialFile {
                certificate: None,
                ..CredentialFile::of_member(master.cluster, &[], &[], &[], &secret)
            };
            // Save the key before registering it: the masters must never record a key that a crash could
            // lose.
            save(&master.dir, NEW_KEY_FILE, &file).await?;
            key
        }
    };

    if let Some(term) = master.leader.leading_term() {
        let command = AccessCommand::ReplaceKey { master: master.id, key };
        return match master.leader.propose(Command::Access(command), Some(term)).await {
            Ok(Reply::Client(MasterReply::Refused { code, about, .. })) => bail!("{code}: {about}"),
            // The leader may have changed. The next round retries.
            _ => Ok(()),
        };
    }

    let Some(leader) = master.leader.current_leader() else { return Ok(()) };
    let (conn, _) = master.peers.dial(leader, REPLY_TIMEOUT).await?;
    enable::call_peer(&conn, &MasterRequest::Access(AccessRequest::ReplaceKey { key }), REPLY_TIMEOUT).await
}

/// The new key that this master has generated for the current rotation, or for an earlier one.
fn pending_key(dir: &Path) -> anyhow::Result<Option<(CredentialFile, PublicKey)>> {
    let path = dir.join(NEW_KEY_FILE);
    let Some(text) = read_if_exists(&path, std::fs::read_to_string)? else { return Ok(None) };
    let file = CredentialFile::parse(&text).map_err(anyhow::Error::msg);
    let file = file.with_context(|| path.display().to_string())?;
    let key = file.begun_key().and_then(|secret| public_key(&secret).ok());
    Ok(key.map(|key| (file, key)))
}

/// Changes the credential file to what the state demands: the trusted authorities, and a certificate for the
/// present key. Each master has the authority's key in its state, and signs for itself.
async fn renew_credential(master: &Master, ended: &mut RetiredAuthorities) -> anyhow::Result<()> {
    let is_alone = master.leader.leading_term().is_none() && master.contacts.peer_silence() > ISOLATED_AFTER;
    let (who, Some(own)) = (Principal::Master(master.id), master.credentials.get()) else { return Ok(()) };
    let (trusted, authority, key, knows_own) = {
        let state = master.leader.state();
        let access = state.access();
        if is_state_older(own.authorities(), &access.trusted_keys()) {
            return Ok(());
        }
        let shown = own.key().map(|key| PeerIdentity::Member { who, key });
        let authority = if is_alone { access.authority() } else { access.authority_for(who) };
        // The state has no key for a master that was removed, or whose admission is not applied here yet.
        let (Some(authority), Some(key)) = (authority.cloned(), access.key_of(who)) else { return Ok(()) };
        (
            access.trusted_keys(),
            authority,
            key,
            shown.is_some_and(|shown| access.check_member(&shown, 0).is_ok()),
        )
    };

    // After a restore from a backup, the private key of the earlier authority is lost until the rotation
    // ends.
    let is_signed = authority.private.0.is_empty()
        || (own.principal(), own.key(), own.signer()) == (Some(who), Some(key), Some(authority.public));
    let accepted = ended.accepted(own.authorities(), &trusted, Instant::now());
    if is_signed && own.authorities() == accepted {
        return Ok(());
    }

    let text = std::fs::read_to_string(master.dir.join(CREDENTIAL_FILE))?;
    let mut file = CredentialFile::parse(&text).map_err(anyhow::Error::msg)?;
    if !is_signed {
        if own.key() != Some(key) {
            match pending_key(&master.dir)?.filter(|(_, new)| *new == key) {
                Some((new, _)) => file.key = new.key,
                None if knows_own => bail!(
                    "another host has given the masters a new key for this master: remove this master, and add one with a new id"
                ),
                None => return Ok(()),
            }
        }
        let authority = Authority::from_secret(&authority.private).map_err(anyhow::Error::msg)?;
        file = file.renewed(vec![], Some(&authority.sign(master.cluster, who, &key)));
    }

    replace_credential(master, &file.renewed(key_strings(&accepted), None)).await?;
    match pending_key(&master.dir)? {
        Some((_, new)) if !is_signed && new == key => {
            Ok(std::fs::remove_file(master.dir.join(NEW_KEY_FILE))?)
        }
        _ => Ok(()),
    }
}

fn key_strings(keys: &[PublicKey]) -> Vec<String> {
    keys.iter().map(PublicKey::to_string).collect()
}

async fn replace_credential(master: &Master, file: &CredentialFile) -> anyhow::Result<()> {
    let credential = Credential::of(file).map_err(anyhow::Error::msg)?;
    save(&master.dir, CREDENTIAL_FILE, file).await?;
    if let Some(credential) = credential {
        master.credentials.set(credential);
    }
    Ok(())
}

/// Writes a file with a private key. The disk may be slow, and Raft must not wait for it.
async fn save(dir: &Path, name: &'static str, file: &CredentialFile) -> anyhow::Result<()> {
    let dir = dir.to_owned();
    let file = file.clone();
    common_net::task::spawn_blocking(move || credential::save_as(&dir, name, &file)).await?
}
