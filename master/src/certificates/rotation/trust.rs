//! Decides which authorities a master's credential trusts. All lists have the latest authority first: `own`
//! is that of the credential, `trusted` that of the state.

use common::PublicKey;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// After a rotation, certificates of the earlier authority are accepted for this time, until all masters have
/// new ones.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Whether the state is older than the credential, as it is for a while after a start: it lacks the latest
/// authority, or still has one that the credential has given up.
pub fn is_state_older(own: &[PublicKey], trusted: &[PublicKey]) -> bool {
    let latest = own.first().and_then(|latest| trusted.iter().position(|key| key == latest));
    latest.is_none_or(|at| trusted[at..].iter().any(|key| !own.contains(key)))
}

/// Authorities that the state has retired but the credential still trusts, each with the time when that was
/// noticed.
#[derive(Default)]
pub struct RetiredAuthorities(BTreeMap<PublicKey, Instant>);

impl RetiredAuthorities {
    /// The authorities that the credential should trust now.
    pub fn accepted(&mut self, own: &[PublicKey], trusted: &[PublicKey], now: Instant) -> Vec<PublicKey> {
        self.0.retain(|key, _| own.contains(key));
        let ended = own.iter().filter(|key| !trusted.contains(key));
        let recent = ended.filter(|key| now < *self.0.entry(**key).or_insert(now) + GRACE_PERIOD);
        trusted.iter().chain(recent).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PublicKey = PublicKey([1; 32]);
    const B: PublicKey = PublicKey([2; 32]);
    const C: PublicKey = PublicKey([3; 32]);

    #[test]
    fn a_state_that_is_being_replayed_brings_no_authority_back() {
        let states: [&[PublicKey]; 5] = [&[], &[A], &[B, A], &[B], &[C, B]];
        let older = |own: &[PublicKey]| states.map(|trusted| is_state_older(own, trusted));
        assert_eq!(older(&[B, A]), [true, true, false, false, false]);
        assert_eq!(older(&[B]), [true, true, true, false, false]);
        assert_eq!(older(&[C, B, A]), [true, true, true, true, false]);
        assert!(!is_state_older(&[A], &[B, A]));
    }

    #[test]
    fn the_next_rotation_neither_waits_for_an_ended_authority_nor_prolongs_it() {
        let mut ended = RetiredAuthorities::default();
        let began = Instant::now();
        let half = began + GRACE_PERIOD / 2;
        let end = began + GRACE_PERIOD;
        assert_eq!(ended.accepted(&[B, A], &[B], began), [B, A]);
        assert_eq!(ended.accepted(&[B, A], &[C, B], half), [C, B, A]);
        assert_eq!(ended.accepted(&[C, B, A], &[C], half), [C, B, A]);
        assert_eq!(ended.accepted(&[C, B, A], &[C], end), [C, B]);
        assert_eq!(ended.accepted(&[C, B], &[C], half + GRACE_PERIOD), [C]);
    }
}
