//! Compares the states of the other masters with the leader's. They are equal unless Cairn has a defect, or a
//! machine has faulty memory. The digests are those of the replies to log entries, so a difference is found
//! only after it has changed a reply.

use crate::server::Master;
use common_net::Conn;
use futures::future::join_all;
use std::time::Duration;

const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of a log entry, and the state's digest after it, as in `Status::digest`.
type DigestAt = (u64, u64);

/// Whether two digests differ. `None` if they were taken after different log entries; a later comparison then
/// decides.
fn differs(own: DigestAt, other: DigestAt) -> Option<bool> {
    (own.0 == other.0).then_some(own.1 != other.1)
}

/// Asks the other masters for their digests.
pub async fn compare(master: &Master, others: impl Iterator<Item = (u64, Conn)>) {
    let asked = others.map(|(id, conn)| async move {
        let Some(status) = conn.status(REPLY_TIMEOUT).await else { return };
        let own = master.leader.state().journal().checkpoint_digest();
        if let Some(differs) = differs(own, status.digest) {
            master.leader.observations.on_comparison(id, differs);
        }
    });
    join_all(asked).await;
}

#[cfg(test)]
mod tests {
    use super::differs;

    #[test]
    fn only_digests_after_the_same_entry_are_compared() {
        assert_eq!(differs((256, 7), (256, 7)), Some(false));
        assert_eq!(differs((256, 7), (256, 8)), Some(true));
        assert_eq!(differs((512, 7), (256, 8)), None);
    }
}
