//! A request for a vote, as masters send it to each other. openraft's own type has other bytes.

use super::{LogId, TypeConfig, Vote};
use openraft::raft::VoteRequest;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct Candidacy {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether the leader of the term before has offered its leadership, so that its lease does not count.
    is_transfer: bool,
}

impl Candidacy {
    /// The request for a master whose vote is `own`. A term has at most one leader, so if this master follows
    /// one in the term before, that leader has made the offer. The lease of any other leader still counts.
    pub fn into_request(self, own: Vote) -> VoteRequest<TypeConfig> {
        let follows_predecessor = own.committed && own.leader_id.term + 1 == self.vote.leader_id.term;
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: (self.is_transfer && follows_predecessor).then_some(own),
        }
    }
}

impl From<VoteRequest<TypeConfig>> for Candidacy {
    fn from(request: VoteRequest<TypeConfig>) -> Candidacy {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Candidacy { vote, last_log_id, is_transfer: leadership_transfer_from.is_some() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{from_bytes, to_bytes};

    #[test]
    fn a_transfer_has_the_released_bytes_and_ends_only_the_lease_of_its_leader() {
        let leader = Vote::new_committed(6, 1);
        let usual = VoteRequest::<TypeConfig>::new(Vote::new(7, 5), None);
        let transfer = VoteRequest { leadership_transfer_from: Some(leader), ..usual.clone() };

        for (request, bytes) in [(&usual, [7, 1, 5, 0, 0, 0]), (&transfer, [7, 1, 5, 0, 0, 1])] {
            let received = |own| from_bytes::<Candidacy>(&bytes).unwrap().into_request(own);
            assert_eq!(to_bytes(&Candidacy::from(request.clone())), bytes);
            assert_eq!(received(leader), *request);
            for other in [Vote::new_committed(5, 2), Vote::new(6, 2), Vote::new_committed(7, 2)] {
                assert_eq!(received(other), usual);
            }
        }
    }
}
