//! The list of the clients that cannot destroy history. `views::limits::history` has their rules.

use super::Access;
use crate::small_map::SmallMap;
use common::ClientNumber;

/// The clients that were added with `--keep-history`, and cannot destroy snapshots or the trash.
#[derive(Clone, Debug, Default)]
pub(crate) struct HistoryKeepers {
    clients: SmallMap<ClientNumber, ()>,
}

impl HistoryKeepers {
    pub fn all(&self) -> &SmallMap<ClientNumber, ()> {
        &self.clients
    }

    pub fn contains(&self, client: ClientNumber) -> bool {
        self.clients.contains_key(&client)
    }

    pub fn add(&mut self, client: ClientNumber) {
        self.clients.insert(client, ());
    }

    pub fn remove(&mut self, client: ClientNumber) {
        self.clients.remove(&client);
    }
}

impl Access {
    pub fn history_keepers(&self) -> impl Iterator<Item = ClientNumber> {
        self.history_keepers.all().keys().copied()
    }

    pub(crate) fn keeps_history(&self, client: ClientNumber) -> bool {
        self.history_keepers.contains(client)
    }
}
