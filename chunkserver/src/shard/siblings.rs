//! Tells the stores of a server how the others use its link, so that their copies yield to all its writers
//! (`link_share.rs` in the core).

use chunkserver_core::io::LinkUse;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

/// The sum of what the stores of a server have published.
#[derive(Clone, Default)]
pub struct ServerLink(Arc<Totals>);

#[derive(Default)]
struct Totals {
    pulling_stores: AtomicU32,
    pulled_bytes: AtomicU64,
    written_bytes: AtomicU64,
}

/// One store's view of the others.
pub(super) struct Siblings {
    totals: Arc<Totals>,
    published: LinkUse,
    /// The totals of bytes that the store knows of, with its own, and the siblings that it knows to pull.
    known: LinkUse,
}

impl Siblings {
    pub fn join(link: ServerLink) -> Siblings {
        Siblings { totals: link.0, published: LinkUse::default(), known: LinkUse::default() }
    }

    /// Takes `Node::link_use` after a step.
    pub fn publish(&mut self, own: LinkUse) {
        let before = std::mem::replace(&mut self.published, own);
        let Siblings { totals, known, .. } = self;
        // While no store pulls, the threads only read the totals, and do not contend for them.
        if own != before && totals.pulling_stores.load(Relaxed) > 0 {
            let add = |total: &AtomicU64, bytes| {
                total.fetch_add(bytes, Relaxed);
                bytes
            };
            known.pulled_bytes += add(&totals.pulled_bytes, own.pulled_bytes - before.pulled_bytes);
            known.written_bytes += add(&totals.written_bytes, own.written_bytes - before.written_bytes);
        }
        if own.pulling_stores > before.pulling_stores {
            totals.pulling_stores.fetch_add(1, Relaxed);
            known.pulled_bytes = totals.pulled_bytes.load(Relaxed);
            known.written_bytes = totals.written_bytes.load(Relaxed);
        } else if own.pulling_stores < before.pulling_stores {
            totals.pulling_stores.fetch_sub(1, Relaxed);
        }
    }

    /// The content of the next `Input::Siblings`, if the store pulls and anything has changed.
    pub fn take_news(&mut self) -> Option<LinkUse> {
        if self.published.pulling_stores == 0 {
            return None;
        }
        let present = LinkUse {
            pulling_stores: self.totals.pulling_stores.load(Relaxed) - 1,
            pulled_bytes: self.totals.pulled_bytes.load(Relaxed),
            written_bytes: self.totals.written_bytes.load(Relaxed),
        };
        let before = std::mem::replace(&mut self.known, present);
        (present != before).then(|| LinkUse {
            pulled_bytes: present.pulled_bytes - before.pulled_bytes,
            written_bytes: present.written_bytes - before.written_bytes,
            ..present
        })
    }
}

impl Drop for Siblings {
    fn drop(&mut self) {
        self.publish(LinkUse { pulling_stores: 0, ..self.published });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn used(pulling_stores: u32, written_bytes: u64) -> LinkUse {
        LinkUse { pulling_stores, pulled_bytes: 2 * written_bytes, written_bytes }
    }

    #[test]
    fn a_store_that_pulls_learns_of_the_others_once_and_forgets_one_that_has_ended() {
        let link = ServerLink::default();
        let [mut one, mut other, mut idle] = [(); 3].map(|()| Siblings::join(link.clone()));
        other.publish(used(1, 0));
        idle.publish(used(0, 100));
        one.publish(used(1, 5));
        assert_eq!(one.take_news(), Some(used(1, 0)), "earlier writes do not count");

        one.publish(used(1, 25));
        idle.publish(used(0, 400));
        assert_eq!((one.take_news(), one.take_news()), (Some(used(1, 300)), None));
        assert_eq!((other.take_news(), idle.take_news()), (Some(used(1, 425)), None));

        drop(other);
        assert_eq!(one.take_news(), Some(used(0, 0)));
    }
}
