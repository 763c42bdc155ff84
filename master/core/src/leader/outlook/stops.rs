//! Turns an outlook into the verdict on a planned stop, and says whether a later moment would be better.
//! `cairn admin maintenance` and the hooks of the Helm chart get this answer.

use super::{Doubts, Outlook};
use crate::leader::members::Members;
use crate::planner::{Planner, StoreView};
use crate::{Answer, ChunkStores, require};
use common::wire::health::stops::{StopCost, StopVerdict};
use common::{Code, Principal, Refusal, ServerId, StoreId};
use std::collections::BTreeSet;

impl Outlook<'_> {
    /// The masters and chunkservers in maintenance, and the milliseconds that are left of it.
    fn in_maintenance(&self, members: &Members) -> impl Iterator<Item = (Principal, u64)> {
        let stores = self.stores();
        let masters = stores.maintained_masters(self.now_ns).filter(|(id, _)| members.all.contains_key(id));
        let masters = masters.map(|(id, until)| (Principal::Master(id), until));
        let servers =
            stores.maintained_servers(self.now_ns).map(|(id, until)| (Principal::Server(id), until));
        masters.chain(servers).map(|(who, until)| (who, (until - self.now_ns).div_ceil(1_000_000)))
    }

    /// The verdicts on all servers that are in maintenance.
    pub fn promised_stops(&self, members: &Members) -> Answer<Vec<StopVerdict>> {
        self.in_maintenance(members).map(|(who, _)| self.stop_verdict(members, who)).collect()
    }

    /// Whether the cluster can spare this server now.
    ///
    /// # Errors
    /// The cluster has no such master or chunkserver.
    pub fn stop_verdict(&self, members: &Members, who: Principal) -> Answer<StopVerdict> {
        let promised = self.in_maintenance(members).find(|(other, _)| *other == who);
        let free = StopVerdict {
            who,
            is_up: false,
            maintenance_ms: promised.map_or(0, |(_, ms)| ms),
            chunks: 0,
            chunks_at_risk: 0,
            cost: StopCost::Nothing,
            why: String::new(),
        };
        match who {
            Principal::Master(id) => {
                let master = members.get(id).map_err(|why| Refusal::new(Code::BadArgument, why))?;
                Ok(self.master_verdict(id, StopVerdict { is_up: master.has_caught_up(), ..free }))
            }
            Principal::Server(id) => self.chunkserver_verdict(id, free),
            Principal::Client(_) => Err(Refusal::new(Code::BadArgument, format!("{who} is no server"))),
        }
    }

    fn master_verdict(&self, id: u64, free: StopVerdict) -> StopVerdict {
        if !self.majority.votes(id) || self.majority.holds_without(&[id]) {
            return free;
        }
        let (cost, why) = match self.majority.doubts_besides(&[id]).sentences().join(", ") {
            none if none.is_empty() => {
                let all = self.majority.voters();
                (StopCost::Unavoidable, format!("without it, the {all} voting masters have no majority"))
            }
            doubts => (StopCost::Avoidable, format!("the masters would have no majority, since {doubts}")),
        };
        StopVerdict { cost, why, ..free }
    }

    fn chunkserver_verdict(&self, server: ServerId, free: StopVerdict) -> Answer<StopVerdict> {
        let stores = self.stores();
        require(stores.has_stores(server), Code::NoSuchStore, server)?;
        let own: BTreeSet<StoreId> = stores.of_server(server).map(|(id, _)| id).collect();
        let impact =
            self.impact_of(&super::Absence { stores: own.iter().copied().collect(), masters: vec![] });
        let chunks = impact.chunks;
        let at_risk = impact.lost + impact.unreadable + impact.unwritable;
        let is_up = own.iter().any(|id| stores.is_up(*id));
        if at_risk == 0 && impact.takes_new_chunks {
            let chunks_at_risk = self.chunks_about_to_need(&own);
            if chunks_at_risk == 0 {
                return Ok(StopVerdict { is_up, chunks, ..free });
            }
            let why =
                format!("{chunks_at_risk} of the chunks that are being moved or coded now will need it");
            return Ok(StopVerdict { is_up, chunks, chunks_at_risk, cost: StopCost::Avoidable, why, ..free });
        }

        let lack = match at_risk {
            0 => "too few servers with space would be left for new chunks".into(),
            _ => format!("{at_risk} of its {chunks} chunks would have too few live replicas"),
        };
        let (cost, why) = if !impact.doubts.is_empty() {
            (StopCost::Avoidable, format!("{lack}, since {}", impact.doubts.join(", ")))
        } else if let Some(awaited) = self.awaited_repair(&own) {
            let why = match awaited.sentences().join(", ") {
                none if none.is_empty() => {
                    format!("{lack} until their repair, which `cairn admin repair` shows")
                }
                doubts => format!("{lack} until their repair, and {doubts}"),
            };
            (StopCost::Avoidable, why)
        } else {
            (StopCost::Unavoidable, lack)
        };
        Ok(StopVerdict { is_up, chunks, chunks_at_risk: at_risk, cost, why, ..free })
    }

    /// If a repair can still give replicas to chunks that need these stores, the servers for which it may have to wait.
    fn awaited_repair(&self, own: &BTreeSet<StoreId>) -> Option<Doubts> {
        let stores = self.stores();
        let others = || stores.in_use().filter(|(id, _)| !own.contains(id));
        let servers = BTreeSet::from_iter(others().map(|(_, store)| store.server));
        let staying = others().filter(|(id, _)| !self.doubts.contains_key(id));
        let staying = BTreeSet::from_iter(staying.map(|(_, store)| store.server));
        let mut awaited = Doubts::default();
        for (id, _) in others().filter(|(_, store)| !staying.contains(&store.server)) {
            awaited.add(self, id, self.doubts[&id]);
        }

        let view = StoreView::of(self.state, stores.keys().copied().filter(|id| stores.is_up(*id)).collect());
        let can_get_more = |group: &&super::Group| {
            let left = self.left_of(group, own).reliable;
            let stays_here =
                group.holders.stores().iter().any(|id| own.contains(id) && !stores.is_drained(*id));
            let at_best = match group.holders {
                ChunkStores::Replicas { want, .. } => servers.len().min(want - usize::from(stays_here)),
                ChunkStores::Strips { .. } => group.holders.redundancy(|id| !own.contains(&id)),
            };
            left < group.writable_from().min(at_best)
                && (staying != servers || Planner::new(self.state, &view).can_repair(group.set))
        };
        self.groups_on(own).iter().any(can_get_more).then_some(awaited)
    }
}
