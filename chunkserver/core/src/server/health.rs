//! Whether a store is healthy enough for a lease. With a lease, clients are sent to the store, and a store
//! that hangs would keep them waiting.

use common::limits::{DEAD_MS, DISK_HUNG_MS, DISK_LATE_MS, HEARTBEAT_MS, SESSION_HELD_MS};
use common::wire::chunk_master::condition::OutageCause;
use common::{Span, Time};

/// A store that has failed to accept connections for this long gets no renewal, in milliseconds.
const ACCEPT_FAILURE_MS_MAX: u64 = 1000;

/// The state of a store's disk and of its data port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// For how many milliseconds the disk has made no progress (`Node::disk_stalled_since`).
    pub stalled_ms: u64,
    /// For how many milliseconds the store has failed to accept connections for lack of file descriptors.
    pub not_accepting_ms: u64,
}

/// Why the lease of a store is not renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unhealthy {
    DiskStalled,
    NotAccepting,
}

impl Health {
    /// Whether the store reports its disk to the masters, and asks them whether to take itself out of
    /// service.
    pub fn is_disk_late(self) -> bool {
        self.stalled_ms >= DISK_LATE_MS
    }

    /// What keeps a store whose renewal is overdue from serving. A lack of descriptors comes first, since an
    /// operation that waits for one looks like a stalled disk.
    pub fn outage(self, lacks_descriptors: bool) -> Option<OutageCause> {
        if lacks_descriptors {
            return Some(OutageCause::NoDescriptors);
        }
        self.is_disk_late().then_some(OutageCause::DiskStalled)
    }

    /// Whether the store may send a heartbeat.
    pub fn may_renew(self) -> Result<(), Unhealthy> {
        if self.stalled_ms > DISK_HUNG_MS {
            return Err(Unhealthy::DiskStalled);
        }
        if self.not_accepting_ms > ACCEPT_FAILURE_MS_MAX {
            return Err(Unhealthy::NotAccepting);
        }
        Ok(())
    }
}

/// Whether a store whose lease ends at this time has missed two renewals, so that the masters will soon count
/// it as down.
pub fn is_renewal_overdue(now: Time, leased_until: Time) -> bool {
    now + Span::from_ms(SESSION_HELD_MS - 2 * HEARTBEAT_MS) > leased_until
}

/// Whether a store whose lease ended at this time is cut off from the masters. They may have removed another
/// chunkserver since then.
pub fn is_cut_off(now: Time, leased_until: Time) -> bool {
    now.since(leased_until) > Span::from_ms(DEAD_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_would_keep_clients_waiting_gets_no_renewal() {
        let health = |stalled_ms, not_accepting_ms| Health { stalled_ms, not_accepting_ms };
        assert_eq!(health(DISK_HUNG_MS, ACCEPT_FAILURE_MS_MAX).may_renew(), Ok(()));
        assert_eq!(health(DISK_HUNG_MS + 1, 0).may_renew(), Err(Unhealthy::DiskStalled));
        assert_eq!(health(0, ACCEPT_FAILURE_MS_MAX + 1).may_renew(), Err(Unhealthy::NotAccepting));
        assert!(health(DISK_LATE_MS, 0).is_disk_late() && !health(DISK_LATE_MS - 1, 0).is_disk_late());
    }
}
