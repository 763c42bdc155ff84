//! Queries the cluster's event log and the load of its clients.

use super::Admin;
use crate::Result;
use crate::masters::unpack;
use crate::support::error::{if_supported, needs_upgrade};
use common::wire::client_master::MasterRequest;
use common::wire::figures::clients::ClientLoad;
use common::wire::health::events::{EventPage, EventQuery};

impl Admin<'_> {
    /// A page of the events that this client may see.
    ///
    /// # Errors
    /// Not all masters keep events yet.
    pub async fn events(self, query: EventQuery) -> Result<EventPage> {
        let reply = if_supported(self.client.ask(MasterRequest::Events(query)).await)?;
        let why = "the masters are of an earlier build, which keeps no events; upgrade them";
        unpack!(reply.ok_or_else(|| needs_upgrade(why))?, Events, "events")
    }

    /// The clients that are connected to the leader, the busiest first. `None` if the leader is of an earlier
    /// build.
    ///
    /// # Errors
    /// This client is no administrator.
    pub async fn client_loads(self) -> Result<Option<Vec<ClientLoad>>> {
        let reply = if_supported(self.client.ask(MasterRequest::Clients).await)?;
        reply.map(|reply| unpack!(reply, Clients, "clients")).transpose()
    }
}
