//! Saves the latest access list in each data directory. If the masters are recovered from an old state,
//! stores report the list to them, so that certificates revoked since then stay revoked.

use crate::control::certificate::in_data_directories;
use crate::control::{REQUEST_TIMEOUT, Server, ask};
use crate::directory::write_atomically;
use common::wire::access::{AccessList, REPORTED_MEMBERS_MAX};
use common::wire::chunk_master::StoreRequest;
use common::{ClientNumber, ServerId};
use serde::{Deserialize, Serialize};

const FILE: &str = "callers.toml";

/// The part of the latest access list that `callers.toml` stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownCallers {
    version: u64,
    /// The clients with a certificate.
    clients: Vec<u32>,
    /// Chunkservers whose certificate was removed.
    removed: Vec<u32>,
}

impl From<&AccessList> for KnownCallers {
    fn from(list: &AccessList) -> KnownCallers {
        KnownCallers {
            version: list.version,
            clients: list.clients.iter().map(|(client, _)| client.0).collect(),
            removed: list.removed.iter().map(|server| server.0).collect(),
        }
    }
}

impl KnownCallers {
    /// Splits the list into report messages from the store with this uuid.
    fn reports(&self, uuid: u128) -> Vec<StoreRequest> {
        let clients = self.clients.chunks(REPORTED_MEMBERS_MAX);
        let removed = self.removed.chunks(REPORTED_MEMBERS_MAX);
        let parts = clients.len().max(removed.len()).max(1);
        let mut clients = clients;
        let mut removed = removed;
        let report = |part| StoreRequest::ReportAccess {
            uuid,
            version: self.version,
            clients: clients.next().unwrap_or_default().iter().copied().map(ClientNumber).collect(),
            removed: removed.next().unwrap_or_default().iter().copied().map(ServerId).collect(),
            last: part == parts,
        };
        (1..=parts).map(report).collect()
    }
}

/// Writes the list to all data directories.
pub async fn save(server: &Server, callers: KnownCallers) -> anyhow::Result<()> {
    let text = toml::to_string(&callers)?;
    in_data_directories(server, move |dir| write_atomically(dir, FILE, &text)).await
}

/// Sends this server's latest access list to masters that are being recovered.
pub async fn report(server: &Server, uuid: u128) {
    let read = |dir: &std::path::Path| {
        let text = std::fs::read_to_string(dir.join(FILE))?;
        anyhow::Ok(toml::from_str::<KnownCallers>(&text)?)
    };
    let latest = server.callers.lock().clone();
    let latest = match latest {
        Some(latest) => Some(latest),
        None => in_data_directories(server, read).await.ok(),
    };
    for part in latest.iter().flat_map(|latest| latest.reports(uuid)) {
        if let Err(error) = ask(&server.lease_conn, &part, REQUEST_TIMEOUT).await {
            tracing::warn!(%error, "the recovered masters do not know which members were removed: compare `cairn admin certs`");
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::access::StoreRight;

    #[test]
    fn a_long_list_is_told_in_parts_and_an_empty_one_as_well() {
        let clients = (0..2 * REPORTED_MEMBERS_MAX as u32 + 1).map(|id| (ClientNumber(id), StoreRight::Read));
        let list = AccessList {
            version: 7,
            clients: clients.collect(),
            removed: vec![ServerId(3)],
            ..AccessList::default()
        };
        let mut told = AccessList::default();
        let mut ends = vec![];
        let text = toml::to_string(&KnownCallers::from(&list)).unwrap();
        for part in toml::from_str::<KnownCallers>(&text).unwrap().reports(1) {
            let StoreRequest::ReportAccess { uuid: 1, version: 7, clients, removed, last } = part else {
                panic!()
            };
            assert!(clients.len() <= REPORTED_MEMBERS_MAX);
            told.clients.extend(clients.into_iter().map(|id| (id, StoreRight::Read)));
            told.removed.extend(removed);
            ends.push(last);
        }
        assert_eq!((told.clients, told.removed), (list.clients, list.removed));
        assert_eq!(ends, [false, false, true]);
        assert_eq!(KnownCallers::default().reports(1).len(), 1);
    }
}
