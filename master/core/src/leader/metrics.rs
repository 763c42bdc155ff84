//! Numbers for the metrics of the masters.

use crate::Metadata;

impl Metadata {
    /// The number of clients whose answers are remembered.
    pub fn client_count(&self) -> u64 {
        self.clients.len() as u64
    }

    /// The number of entries in the trash.
    pub fn trash_count(&self) -> u64 {
        self.trash.len() as u64
    }
}
