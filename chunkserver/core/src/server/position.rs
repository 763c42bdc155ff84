//! Recognises a store that was set back to an older image of its disk, or that is an older copy of its
//! directory.
//!
//! Nothing on such a disk shows that, since it looks as after a power failure. So the masters record how far
//! the store's log has come, and the store compares its log with that record before it registers. Until its
//! first lease it answers nobody and adds nothing to its log, so further attempts end in the same way.
//!
//! No write waits for a report. So an image is not recognised if it lacks only what followed the last one.

use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::{Code, Mutant, Refusal, SessionId, StoreId};

/// A store whose log grows reports its position this often, in milliseconds. Each report is a change of the
/// masters' state.
pub const POSITION_REPORT_MS: u64 = 1000;

/// The position that the masters have recorded for a store, as far as the store knows.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordedPosition(u64);

/// The result of the comparison before a registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PositionCheck {
    /// The store's log reaches the position that the masters have recorded, so the store may register.
    Complete,
    /// The store lacks records that it has acknowledged: its log had reached this position.
    Behind(u64),
    /// The masters have not returned the position, so the store must not register yet.
    Unanswered,
}

impl RecordedPosition {
    /// Compares the position of the store's log with the answer to `StoreRequest::AskPosition`. An error
    /// contains the refusal if all masters refuse the request.
    pub fn compare(&mut self, position: u64, answer: &Result<StoreReply, Option<Refusal>>) -> PositionCheck {
        self.0 = match answer {
            Ok(StoreReply::Position(recorded)) => *recorded,
            // Masters of earlier builds record nothing.
            Err(Some(refusal)) if refusal.code == Code::BadBody => 0,
            _ => return PositionCheck::Unanswered,
        };
        if position < self.0 && !Mutant::OldImageServes.on() {
            PositionCheck::Behind(self.0)
        } else {
            PositionCheck::Complete
        }
    }

    /// The report of this position, unless the masters have it already.
    pub fn report(&self, store: StoreId, session: SessionId, position: u64) -> Option<StoreRequest> {
        (position != self.0).then_some(StoreRequest::RecordPosition { store, session, position })
    }

    /// The masters have answered the report of this position. Returns whether they have recorded it.
    pub fn on_reply(&mut self, position: u64, reply: &StoreReply) -> bool {
        let is_recorded = *reply == StoreReply::Done;
        if is_recorded {
            self.0 = position;
        }
        is_recorded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: Code) -> StoreReply {
        StoreReply::Refused { refusal: code.into(), leader: None }
    }

    #[test]
    fn a_store_registers_only_if_its_log_is_long_enough_or_the_masters_record_nothing() {
        let compare = |position, answer| RecordedPosition::default().compare(position, &answer);
        assert_eq!(compare(4096, Ok(StoreReply::Position(8192))), PositionCheck::Behind(8192));
        assert_eq!(compare(8192, Ok(StoreReply::Position(8192))), PositionCheck::Complete);
        assert_eq!(compare(8192, Ok(StoreReply::Position(4096))), PositionCheck::Complete);
        assert_eq!(compare(0, Err(Some(Code::BadBody.into()))), PositionCheck::Complete);
        for answer in [Err(None), Err(Some(Code::WrongCluster.into())), Ok(refused(Code::NoRight))] {
            assert_eq!(compare(8192, answer), PositionCheck::Unanswered);
        }
    }

    #[test]
    fn a_position_is_reported_until_the_masters_have_it() {
        let mut recorded = RecordedPosition::default();
        recorded.compare(4096, &Ok(StoreReply::Position(4096)));
        assert_eq!(recorded.report(StoreId(1), SessionId(2), 4096), None, "an idle store reports nothing");
        assert!(!recorded.on_reply(8192, &refused(Code::UnknownVersion)));
        assert!(recorded.report(StoreId(1), SessionId(2), 8192).is_some());
        assert!(recorded.on_reply(8192, &StoreReply::Done));
        assert_eq!(recorded.report(StoreId(1), SessionId(2), 8192), None);
    }
}
