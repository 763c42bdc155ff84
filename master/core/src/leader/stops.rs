//! Decides whether the cluster can spare a master or chunkserver. `cairn admin maintenance` and the hooks of
//! the Helm chart get this answer. A server in maintenance counts as down here, since it may be stopped at
//! any moment.

use super::members::Members;
use crate::planner::{Planner, StoreView};
use crate::{Answer, Metadata, require};
use common::wire::health::stops::{StopCost, StopVerdict};
use common::{Code, Principal, Refusal, ServerId, StoreId};
use std::collections::BTreeSet;
use std::fmt::Display;

/// Maximum number of servers named in an explanation.
const NAMED_SERVERS_MAX: usize = 5;

/// The cluster at one moment, as its leader sees it.
pub struct StopCheck {
    state: Metadata,
    live_stores: BTreeSet<StoreId>,
    masters: Members,
    now_ns: u64,
}

/// The phrase that lists these servers as unavailable.
fn describe_unavailable(servers: impl Iterator<Item = impl Display>) -> String {
    let names: Vec<String> = servers.take(NAMED_SERVERS_MAX).map(|server| server.to_string()).collect();
    format!(
        "{} {} down, catching up or in maintenance",
        names.join(", "),
        if names.len() == 1 { "is" } else { "are" }
    )
}

impl StopCheck {
    /// `live` has the stores with a recent heartbeat, and `now_ns` is the log's time.
    pub fn new(state: Metadata, live: BTreeSet<StoreId>, masters: Members, now_ns: u64) -> StopCheck {
        StopCheck { state, live_stores: live, masters, now_ns }
    }

    /// The masters and chunkservers in maintenance, and the milliseconds that are left of it.
    fn in_maintenance(&self) -> impl Iterator<Item = (Principal, u64)> {
        let stores = self.state.storage().stores();
        let masters =
            stores.maintained_masters(self.now_ns).filter(|(id, _)| self.masters.all.contains_key(id));
        let masters = masters.map(|(id, until)| (Principal::Master(id), until));
        let servers =
            stores.maintained_servers(self.now_ns).map(|(id, until)| (Principal::Server(id), until));
        masters.chain(servers).map(|(who, until)| (who, (until - self.now_ns).div_ceil(1_000_000)))
    }

    fn maintenance_left_ms(&self, who: Principal) -> u64 {
        self.in_maintenance().find(|(other, _)| *other == who).map_or(0, |(_, ms)| ms)
    }

    /// The verdicts on all servers that are in maintenance.
    pub fn all_verdicts(&self) -> Answer<Vec<StopVerdict>> {
        self.in_maintenance().map(|(who, _)| self.verdict(who)).collect()
    }

    /// Whether the cluster can spare this server now.
    ///
    /// # Errors
    /// The cluster has no such master or chunkserver.
    pub fn verdict(&self, who: Principal) -> Answer<StopVerdict> {
        let left_ms = self.maintenance_left_ms(who);
        let cost = StopCost::Nothing;
        let why = String::new();
        let free = StopVerdict {
            who,
            is_up: false,
            maintenance_ms: left_ms,
            chunks: 0,
            chunks_at_risk: 0,
            cost,
            why,
        };
        match who {
            Principal::Master(id) => self.master_verdict(id, free),
            Principal::Server(id) => self.chunkserver_verdict(id, free),
            Principal::Client(_) => Err(Refusal::new(Code::BadArgument, format!("{who} is no server"))),
        }
    }

    fn master_verdict(&self, id: u64, free: StopVerdict) -> Answer<StopVerdict> {
        let master = self.masters.get(id).map_err(|why| Refusal::new(Code::BadArgument, why))?;
        let voters = || self.masters.all.iter().filter(|(_, master)| master.votes);
        let away: Vec<Principal> = voters()
            .filter(|(other, _)| **other != id)
            .map(|(other, master)| (Principal::Master(*other), master))
            .filter(|(who, master)| !master.has_caught_up() || self.maintenance_left_ms(*who) > 0)
            .map(|(who, _)| who)
            .collect();
        let all = voters().count();

        let (cost, why) = match &away[..] {
            _ if !master.votes || all - 1 - away.len() > all / 2 => (StopCost::Nothing, String::new()),
            [] => (StopCost::Unavoidable, format!("without it, the {all} voting masters have no majority")),
            away => {
                let why = format!(
                    "the masters would have no majority, since {}",
                    describe_unavailable(away.iter())
                );
                (StopCost::Avoidable, why)
            }
        };
        Ok(StopVerdict { is_up: master.has_caught_up(), cost, why, ..free })
    }

    fn chunkserver_verdict(&self, server: ServerId, free: StopVerdict) -> Answer<StopVerdict> {
        let StopCheck { state, live_stores: live, now_ns, .. } = self;
        require(state.storage().stores().has_stores(server), Code::NoSuchStore, server)?;
        let is_reliable = |id| live.contains(&id) && !state.storage().stores().is_in_maintenance(id, *now_ns);
        let absence =
            Planner::new(state, &StoreView::of(state, live.clone())).impact_of_stopping(server, is_reliable);
        let chunks = absence.chunks;
        let at_risk = absence.chunks_at_risk;
        let is_up = state
            .storage()
            .all_stores()
            .any(|(_, store)| store.server == server && store.session().is_some());

        let lack = match at_risk {
            0 => "too few servers would be left for new chunks".into(),
            _ => format!("{at_risk} of its {chunks} chunks would have too few live replicas"),
        };
        let (cost, why) = if !absence.awaited_servers.is_empty() {
            (
                StopCost::Avoidable,
                format!("{lack}, since {}", describe_unavailable(absence.awaited_servers.iter())),
            )
        } else if absence.is_avoidable {
            (StopCost::Avoidable, format!("{lack} until their repair, which `cairn admin repair` shows"))
        } else if at_risk > 0 {
            (StopCost::Unavoidable, lack)
        } else {
            (StopCost::Nothing, String::new())
        };
        Ok(StopVerdict { is_up, chunks, chunks_at_risk: at_risk, cost, why, ..free })
    }
}
