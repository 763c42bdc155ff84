//! Registers a store with the masters: decides after each of their answers whether the store has its lease,
//! tries again or gives up.

use common::frozen_text::Subcode;
use common::limits::SESSION_MS;
use common::wire::chunk_master::StoreReply;
use common::{ChunkHandle, Code, Refusal, SessionId, Span, StoreId, Time};

/// Pause before masters that refuse this server are asked again.
const REFUSED_PAUSE: Span = Span::from_ms(1000);
/// Pause before another registration while the masters think that the store's previous process is alive.
const STORE_IN_USE_PAUSE: Span = Span::from_ms(100);
/// How long a store retries a registration that is refused as in use. The lease of a dead previous process
/// would have expired long before.
const STORE_IN_USE_TIMEOUT: Span = Span::from_ms(5 * SESSION_MS);

#[derive(Clone, Copy, Debug, Default)]
pub struct Registration {
    pub has_certificate: bool,
    /// How often the masters had been recovered when they gave the store its last lease.
    pub generation: u16,
    /// When the masters first refused the registration because the store's previous process seemed alive.
    in_use_since: Option<Time>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// The masters have given the store this lease, and will give the next chunk this handle or a higher one.
    BeginLease(StoreId, SessionId, ChunkHandle),
    /// The masters are being recovered, and request the list of the store's chunks after this handle.
    ReportChunks(Option<ChunkHandle>),
    /// Register again after this pause.
    Retry(RetryReason, Span),
    /// The masters know the store as one of another chunkserver. Its disk may come from there.
    AdoptMovedDisk(Refusal),
    /// The masters refuse the store for good.
    GiveUp(Refusal),
}

/// Why a store has no lease yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryReason {
    /// No leading master has answered.
    NoAnswer,
    /// The masters consider the store's previous process alive.
    StoreInUse {
        refusal: Refusal,
        /// Whether this is the first such answer in a row.
        is_new: bool,
    },
    /// The cluster is closed, and the chunkserver has no certificate.
    NoCertificate,
    /// The connection is from before the masters had certificates, so another one is needed.
    PlainConnection(Refusal),
    /// The masters have another protocol version, or belong to another cluster.
    WrongMasters(Refusal),
    /// The masters' generation (number of recoveries) is lower than the one that the store has seen.
    OldMasters(u16),
}

impl Registration {
    /// Handles the answer. An error contains the refusal if all masters refuse this server.
    pub fn on_answer(&mut self, now: Time, answer: Result<StoreReply, Option<Refusal>>) -> NextStep {
        let (refusal, is_by_leader) = match answer {
            Ok(StoreReply::Registered { store, session, next_chunk, .. }) => {
                let generation = session.generation();
                if generation < self.generation {
                    return NextStep::Retry(RetryReason::OldMasters(generation), REFUSED_PAUSE);
                }
                self.in_use_since = None;
                return NextStep::BeginLease(store, session, next_chunk);
            }
            Ok(StoreReply::RequestChunks { after }) => return NextStep::ReportChunks(after),
            Ok(StoreReply::Refused { refusal, .. }) => (refusal, true),
            Err(Some(refusal)) => (refusal, false),
            Ok(_) | Err(None) => return NextStep::Retry(RetryReason::NoAnswer, Span(0)),
        };

        if !self.has_certificate && refusal.subcode() == Some(Subcode::NoCertificate) {
            return NextStep::Retry(RetryReason::NoCertificate, REFUSED_PAUSE);
        }
        if !is_by_leader {
            return NextStep::Retry(RetryReason::WrongMasters(refusal), REFUSED_PAUSE);
        }

        match refusal.code {
            Code::StoreInUse => self.on_in_use(now, refusal),
            // A store must register by TLS once there are certificates.
            Code::NoRight if self.has_certificate => {
                NextStep::Retry(RetryReason::PlainConnection(refusal), REFUSED_PAUSE)
            }
            Code::WrongStore => NextStep::AdoptMovedDisk(refusal),
            _ => NextStep::GiveUp(refusal),
        }
    }

    /// After a short power failure the host has another boot id, so the masters take the previous process for
    /// one on another host. They refuse the store until the lease of that process has ended.
    fn on_in_use(&mut self, now: Time, refusal: Refusal) -> NextStep {
        let is_new = self.in_use_since.is_none();
        if now.since(*self.in_use_since.get_or_insert(now)) >= STORE_IN_USE_TIMEOUT {
            return NextStep::GiveUp(refusal);
        }
        NextStep::Retry(RetryReason::StoreInUse { refusal, is_new }, STORE_IN_USE_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::ServerId;

    fn at(ms: u64) -> Time {
        Time(1) + Span::from_ms(ms)
    }

    fn refused(code: Code) -> Result<StoreReply, Option<Refusal>> {
        Ok(StoreReply::Refused { refusal: code.into(), leader: None })
    }

    fn registered(session: SessionId) -> Result<StoreReply, Option<Refusal>> {
        let store = StoreId(3);
        let server = ServerId(1);
        let next_chunk = ChunkHandle(9);
        Ok(StoreReply::Registered { store, server, session, next_chunk })
    }

    #[test]
    fn a_store_waits_for_the_end_of_the_lease_that_its_previous_process_had() {
        let mut registration = Registration::default();
        let in_use = |is_new| RetryReason::StoreInUse { refusal: Code::StoreInUse.into(), is_new };
        let mut answered = |ms, answer| registration.on_answer(at(ms), answer);
        assert_eq!(answered(0, refused(Code::StoreInUse)), NextStep::Retry(in_use(true), STORE_IN_USE_PAUSE));
        assert_eq!(
            answered(SESSION_MS, refused(Code::StoreInUse)),
            NextStep::Retry(in_use(false), STORE_IN_USE_PAUSE)
        );
        let session = SessionId::first(0);
        let begun = NextStep::BeginLease(StoreId(3), session, ChunkHandle(9));
        assert_eq!(answered(SESSION_MS + 100, registered(session)), begun);
        // Later, another process really uses the store.
        let later = 20 * SESSION_MS;
        assert_eq!(
            answered(later, refused(Code::StoreInUse)),
            NextStep::Retry(in_use(true), STORE_IN_USE_PAUSE)
        );
        let given_up = answered(later + 5 * SESSION_MS, refused(Code::StoreInUse));
        assert_eq!(given_up, NextStep::GiveUp(Code::StoreInUse.into()));
    }

    #[test]
    fn masters_from_before_the_last_recovery_give_no_lease() {
        let mut registration = Registration { generation: 2, ..Registration::default() };
        let old = registration.on_answer(at(0), registered(SessionId::first(1)));
        assert_eq!(old, NextStep::Retry(RetryReason::OldMasters(1), REFUSED_PAUSE));
        let begun = registration.on_answer(at(0), registered(SessionId::first(2)));
        assert!(matches!(begun, NextStep::BeginLease(..)));
    }

    #[test]
    fn only_a_refusal_that_time_or_a_certificate_can_mend_is_answered_with_another_attempt() {
        let next = |has_certificate, answer| {
            Registration { has_certificate, ..Registration::default() }.on_answer(at(0), answer)
        };
        let needs_one = Refusal::new(Code::UnknownVersion, "this cluster needs a credential file");
        let is_issued = Refusal::new(Code::NoRight, "cs1 needs its credential file");
        let by_leader = |refusal| Ok(StoreReply::Refused { refusal, leader: None });
        for answer in [by_leader(needs_one.clone()), Err(Some(needs_one)), by_leader(is_issued)] {
            assert_eq!(next(false, answer), NextStep::Retry(RetryReason::NoCertificate, REFUSED_PAUSE));
        }

        let no_right = Refusal::from(Code::NoRight);
        assert_eq!(next(false, refused(Code::NoRight)), NextStep::GiveUp(no_right.clone()));
        let reconnects = NextStep::Retry(RetryReason::PlainConnection(no_right), REFUSED_PAUSE);
        assert_eq!(next(true, refused(Code::NoRight)), reconnects);

        let version = Refusal::from(Code::UnknownVersion);
        let other_masters = NextStep::Retry(RetryReason::WrongMasters(version.clone()), REFUSED_PAUSE);
        assert_eq!(next(true, Err(Some(version))), other_masters);
        assert_eq!(next(true, refused(Code::WrongStore)), NextStep::AdoptMovedDisk(Code::WrongStore.into()));
        assert_eq!(next(true, Err(None)), NextStep::Retry(RetryReason::NoAnswer, Span(0)));
    }
}
