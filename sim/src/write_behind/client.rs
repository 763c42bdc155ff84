//! A client of the masters, with the rules of `client/src/masters.rs`: it repeats changes until they are
//! answered, and takes a new id when the masters have forgotten it.

use super::World;
use client_core::{Attempts, RequestCounter};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::{ClientId, Code, RequestId, Span};
use master_core::Requester;
use std::cell::RefCell;
use std::rc::Rc;

/// With `Plan::expires_clients`, the masters forget clients that have changed nothing for this long.
pub const CLIENT_EXPIRY: Span = Span::from_ms(7000);
/// With `Plan::expires_clients`, clients retry a change only for this long, so that the last retry arrives
/// before they are forgotten.
const RETRY_WINDOW: Span = Span::from_ms(3500);

/// Why a change has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoReply {
    /// The masters have not answered within the time limit.
    TimedOut,
    /// The masters may have forgotten the request, so a retry could apply it twice.
    RetryWindowOver,
}

pub struct Client {
    world: Rc<World>,
    requests: RefCell<RequestCounter>,
}

impl Client {
    pub fn new(world: &Rc<World>) -> Client {
        let id = ClientId(world.tasks.unique_id().into());
        Client { world: world.clone(), requests: RefCell::new(RequestCounter::new(id)) }
    }

    /// Sends a change to the masters with retries. The change takes effect at most once.
    pub async fn mutate(&self, mutation: Mutation, limit: Span) -> Result<MasterReply, NoReply> {
        let world = &self.world;
        let change = self.world.tasks.unique_id();
        let deadline = world.tasks.monotonic_now() + limit;
        let mut attempts = if world.plan.expires_clients {
            Attempts::with_dedup_window(RETRY_WINDOW)
        } else {
            Attempts::of_change()
        };
        loop {
            let request = self.begin(change);
            let lowest = self.requests.borrow().ticket(request).lowest_unanswered;
            let asked = MasterRequest::Mutate { request, lowest, mutation: mutation.clone() };
            let reply = world.send_request(Requester::Other, asked, &mut attempts, deadline).await;
            self.requests.borrow_mut().end(request);
            match reply {
                Some(MasterReply::Refused { code: Code::Forgotten, .. }) => {
                    let new = ClientId(world.tasks.unique_id().into());
                    self.requests.borrow_mut().change_client_id(request.client, new);
                }
                Some(reply) => return Ok(reply),
                None if attempts.have_expired(world.tasks.now()) => return Err(NoReply::RetryWindowOver),
                None => return Err(NoReply::TimedOut),
            }
        }
    }

    fn begin(&self, change: u64) -> RequestId {
        let request = self.requests.borrow_mut().begin();
        self.world.change_of_request.borrow_mut().insert(request, change);
        request
    }
}
