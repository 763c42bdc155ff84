//! Tells the gate when a client's request may begin, and keeps its turns short.

use crate::leader::Leader;
use common::wire::cache::{CacheBegin, CacheRequest};
use common::wire::client_master::MasterRequest;
use common::wire::frame::Kind;
use common::{ClientId, wire};
use common_net::{Frame, Schedule};
use master_core::{Need, describe};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// A master that knows no leader refuses each connection's requests at this interval, unless it learns of one.
/// That also calms clients of earlier builds, which would ask again within 80 ms.
const LEADERLESS_PAUSE: Duration = Duration::from_millis(500);
/// While clients queue, a later page of a listing has at most this many entries, since no step is interrupted.
const CONTENDED_PAGE_MAX: u32 = 256;

/// The first bytes of the requests that renew leases. That byte names the variant, so no request is decoded
/// before its turn.
static RENEWAL_TAGS: LazyLock<[u8; 3]> = LazyLock::new(|| {
    let holder = ClientId(0);
    let begin = CacheBegin { mount: holder, attempt: 0, lease: None, directories: vec![], known_ns: 0 };
    let cache = MasterRequest::Cache(CacheRequest::Begin(begin));
    [MasterRequest::Recalls { holder }, MasterRequest::DelegationRecalls { holder }, cache]
        .map(|request| wire::encode(&request)[0])
});

/// The state of one client's connection.
#[derive(Default)]
pub(super) struct Pace {
    paused_until: Option<Instant>,
}

impl Pace {
    pub fn schedule(&mut self, leader: &Arc<Leader>, frame: &Frame) -> Schedule {
        if frame.header.kind != Kind::MasterRequest {
            return Schedule::InTurn;
        }
        if !leader.knows_leader() && needs_leader(frame) {
            let now = Instant::now();
            match self.paused_until.filter(|until| *until > now) {
                Some(until) => return Schedule::After(Box::pin(leader.clone().wait_for_leader(until))),
                None => self.paused_until = Some(now + LEADERLESS_PAUSE),
            }
        }
        let is_renewal = frame.body.first().is_some_and(|tag| RENEWAL_TAGS.contains(tag));
        if is_renewal { Schedule::Renewal } else { Schedule::InTurn }
    }
}

/// Each master answers for itself at any time. Those requests are short.
fn needs_leader(frame: &Frame) -> bool {
    const OWN_REQUEST_BYTES_MAX: usize = 16;
    let is_own = |request| describe(&request).needed_right == Need::Certificate;
    frame.body.len() > OWN_REQUEST_BYTES_MAX || !wire::decode::<MasterRequest>(&frame.body).is_ok_and(is_own)
}

/// Makes a listing go on with a short page if others wait for their turn. The first page stays long, since
/// mounts rely on getting a small directory in one piece.
pub(super) fn shorten_page(request: &mut MasterRequest) {
    if let MasterRequest::List { after, limit, .. } | MasterRequest::ListPlus { after, limit, .. } = request
        && !after.is_empty()
        && common_net::is_contended()
    {
        *limit = CONTENDED_PAGE_MAX.min(*limit);
    }
}

/// Whether a request is for a page of a directory, also within another one.
pub(super) fn is_listing(frame: &Frame) -> bool {
    use MasterRequest::{List, ListObjects, ListObjectsPlus, ListPlus};
    const LISTING_BYTES_MAX: usize = 8192;
    let decode = |bytes: &[u8]| wire::decode::<MasterRequest>(bytes).ok();
    if frame.header.kind != Kind::MasterRequest || frame.body.len() > LISTING_BYTES_MAX {
        return false;
    }
    let request = match decode(&frame.body) {
        Some(MasterRequest::Cached(cached)) => decode(&cached.request),
        Some(MasterRequest::As { request, .. }) => decode(&request),
        request => request,
    };
    matches!(request, Some(List { .. } | ListPlus { .. } | ListObjects(_) | ListObjectsPlus(_)))
}
