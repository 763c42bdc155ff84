//! Why a request is not served. Handlers return it as an error, and it becomes a reply in one place.

use crate::leader::NotServing;
use common::wire::client_master::MasterReply;
use common::{Code, Refusal};

/// The request is refused, or another master answers it.
pub(super) enum Denied {
    Refused(Refusal),
    NotServing(NotServing),
}

/// The result of a client's request, or of a step of it.
pub(super) type RpcResult<T = MasterReply> = Result<T, Denied>;

pub(super) fn deny<T>(code: Code, about: impl std::fmt::Display) -> RpcResult<T> {
    Err(Refusal::new(code, about).into())
}

pub(super) fn refusal(Refusal { code, about }: Refusal) -> MasterReply {
    MasterReply::Refused { code, about, leader: None }
}

impl From<Refusal> for Denied {
    fn from(refusal: Refusal) -> Denied {
        Denied::Refused(refusal)
    }
}

impl From<NotServing> for Denied {
    fn from(elsewhere: NotServing) -> Denied {
        Denied::NotServing(elsewhere)
    }
}

impl From<Denied> for MasterReply {
    fn from(denied: Denied) -> MasterReply {
        match denied {
            Denied::Refused(why) => refusal(why),
            Denied::NotServing(NotServing { code, leader }) => {
                MasterReply::Refused { code, about: String::new(), leader }
            }
        }
    }
}
