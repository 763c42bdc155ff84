//! Holds new certificates back until the masters accept them. The leader signs by the state, but each master
//! verifies callers by its credential file, which follows the state a moment later, or after its next start.
//! So at the beginning of a rotation a master would refuse a new certificate, and at the end it would show
//! one that the new member cannot verify. Members retry neither failure.

use crate::server::Master;
use common::wire::Caller;
use common::{Code, Principal, PublicKey, Refusal};
use common_net::{Authority, Conn, Credential, Expected, Introduction};
use futures::future::join_all;
use master_core::members::{Member, Members};
use std::time::{Duration, Instant};

/// Timeout for acquiring the lock, and again for the check itself. The request is then refused, and the
/// caller retries.
const WAIT_TIMEOUT: Duration = Duration::from_secs(4);
/// After this time a majority is enough: one master that cannot write its file must not keep everybody out.
const ALL_MASTERS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long another master has to accept a connection.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The trusted authorities at the time when the masters' credentials were last found to be up to date.
#[derive(Default)]
pub struct CertificateAcceptance(tokio::sync::Mutex<Vec<PublicKey>>);

impl CertificateAcceptance {
    /// Waits until the masters accept a certificate that is signed by the present state. The caller has to
    /// sign before it waits for anything else.
    ///
    /// # Errors
    /// The wait timed out, or this master is no longer the leader.
    pub async fn wait(&self, master: &Master) -> Result<(), Refusal> {
        let why = "the masters have not followed the rotation yet; their logs say why";
        let late = |_| Refusal::new(Code::Unavailable, why);
        // One request at a time probes the other masters, with a fresh timeout: otherwise no queued request
        // would last until `ALL_MASTERS_TIMEOUT`.
        let mut followed = tokio::time::timeout(WAIT_TIMEOUT, self.0.lock()).await.map_err(late)?;
        tokio::time::timeout(WAIT_TIMEOUT, Self::wait_for_masters(master, &mut followed))
            .await
            .map_err(late)?
    }

    async fn wait_for_masters(master: &Master, followed: &mut Vec<PublicKey>) -> Result<(), Refusal> {
        let began = Instant::now();
        loop {
            let trusted = super::trusted_authorities(master);
            let Some(own) = master.credentials.get().filter(|_| !trusted.is_empty()) else { return Ok(()) };
            let has_followed = trusted.iter().all(|key| own.trusts(key))
                && own.signer().is_some_and(|signer| trusted.contains(&signer));
            // With one authority left, no rotation is in progress, and the last one ended a while ago.
            if has_followed && (own.authorities().len() == 1 || *followed == trusted) {
                return Ok(());
            }

            if has_followed {
                let group = master.leader.members().ok_or(Code::NotLeader)?;
                let rejecting = rejecting_followers(&group, &probe_identity(master)?).await;
                if may_sign(&group, &rejecting, began.elapsed()) {
                    // The state may have changed meanwhile.
                    *followed = trusted;
                    continue;
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// A probe identity, with the kind of certificate that a new member would get. The masters do not know its
/// key, so it can do nothing that this master could not.
fn probe_identity(master: &Master) -> Result<Introduction, Refusal> {
    let unusable = |error: String| Refusal::new(Code::Unavailable, format!("the authority's key: {error}"));
    let state = master.leader.state();
    let latest = state.access().authority().ok_or(Code::Unavailable)?;
    let latest = Authority::from_secret(&latest.private).map_err(unusable)?;
    let (file, _) = latest.credential(master.cluster, &[], Principal::Master(master.id));
    let file = file.renewed(super::key_strings(&state.access().trusted_keys()), None);
    let credentials = Credential::of(&file).map_err(unusable)?.into();
    Ok(Introduction { credentials, ..master.introduction(Caller::Client) })
}

/// The followers to which this caller cannot connect.
async fn rejecting_followers(group: &Members, who: &Introduction) -> Vec<u64> {
    let followers = group.all.iter().filter(|(id, _)| **id != group.leader);
    let tried =
        join_all(followers.map(|(id, member)| async move { (*id, accepts_caller(member, who).await) })).await;
    tried.into_iter().filter(|(_, accepts)| !accepts).map(|(id, _)| id).collect()
}

async fn accepts_caller(master: &Member, who: &Introduction) -> bool {
    master.live && Conn::dial_as(&master.addr, who, Expected::Master, DIAL_TIMEOUT).await.is_ok()
}

/// Whether the leader may sign although the masters in `rejecting` reject new certificates. A majority must
/// accept them: then some master can always redirect the new member to the next leader, where the member
/// retries.
fn may_sign(group: &Members, rejecting: &[u64], waited: Duration) -> bool {
    let voters = || group.all.iter().filter(|(_, member)| member.votes);
    let has_majority = 2 * voters().filter(|(id, _)| !rejecting.contains(id)).count() > voters().count();
    let is_about_to_follow = |id: &u64| group.all[id].has_caught_up() && waited < ALL_MASTERS_TIMEOUT;
    has_majority && !rejecting.iter().any(is_about_to_follow)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_waits_a_while_for_all_masters_that_answer_and_always_for_a_majority() {
        let member =
            |id: u64| (id, Member { addr: String::new(), votes: id < 4, live: id != 3, ..Member::default() });
        let group = Members { leader: 1, all: (1..=4).map(member).collect() };
        assert!(may_sign(&group, &[3], Duration::ZERO), "it does not answer");
        assert!(!may_sign(&group, &[3, 4], Duration::ZERO) && may_sign(&group, &[3, 4], ALL_MASTERS_TIMEOUT));
        assert!(!may_sign(&group, &[2, 3], WAIT_TIMEOUT), "master 4 has no vote");
    }
}
