//! The answer to an append, as masters send it to each other. openraft leaves its encoding to the transport.

use super::{LogId, TypeConfig, Vote};
use openraft::raft::{AppendError, AppendResult};
use serde::{Deserialize, Serialize};

/// The order of the variants is part of the protocol.
#[derive(Debug, Serialize, Deserialize)]
pub enum AppendReply {
    /// The follower has flushed all entries of the request.
    Accepted,
    /// No master sends this.
    Reserved,
    /// The follower lacks the entry before those of the request.
    Conflict,
    /// The follower does not accept the sender as leader.
    HigherVote(Vote),
}

impl AppendReply {
    /// The result of the request with the entries after `previous`, up to `last`. `None` if this cannot be its
    /// answer.
    pub fn into_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        match self {
            AppendReply::Accepted => Some(Ok(last)),
            AppendReply::Reserved => None,
            AppendReply::Conflict => Some(Err(AppendError::Conflict { log_id: previous?, hint: None })),
            AppendReply::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> AppendReply {
        match result {
            Ok(_) => AppendReply::Accepted,
            // Without the hint, the leader finds the last common entry by bisection.
            Err(AppendError::Conflict { log_id: _, hint: _ }) => AppendReply::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(vote),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::to_bytes;

    #[test]
    fn replies_have_the_bytes_that_released_masters_expect() {
        assert_eq!(to_bytes(&AppendReply::Accepted), [0]);
        assert_eq!(to_bytes(&AppendReply::Conflict), [2]);
        assert_eq!(to_bytes(&AppendReply::HigherVote(Vote::new(7, 5))), [3, 7, 1, 5, 0]);
    }
}
