//! Simulates stores that are set back to an earlier image of their disk, and how
//! `chunkserver/src/control/position.rs` detects such a rollback. A store that is refused counts as lost.

use super::parts::server::DiskImage;
use super::parts::servers::store_index;
use super::{Event, World, register};
use chunkserver_core::position::PositionCheck;
use common::wire::chunk_master::StoreRequest;
use common::{SessionId, Span};
use master_core::{Decision, LogCommand, Reply};

/// Interval between checks of whether a disk may be rolled back.
const RETRY_INTERVAL: Span = Span::from_ms(20);

impl World {
    /// Takes an image of a store's disk, and schedules the rollback to that image after the delay `after`.
    pub(super) fn take_image(&mut self, store: usize, after: Span) {
        let image = Box::new(self.servers[store].take_image(&mut self.rng));
        self.faults_left += 1;
        self.queue.schedule(self.now + after, Event::RollBackDisk { store, image });
    }

    /// Kills a store, and starts it from the image.
    pub(super) fn roll_back_disk(&mut self, n: usize, image: Box<DiskImage>) {
        if !self.servers[n].lost {
            if !self.may_roll_back(n, &image) {
                return self
                    .queue
                    .schedule(self.now + RETRY_INTERVAL, Event::RollBackDisk { store: n, image });
            }
            self.kill(n, false, false);
            self.trace.push(format!("{} set {n} back to {}", self.now.0, image.log_position));
            self.servers[n].disk = image.disk;
            self.servers[n].is_rolled_back = true;
            self.restart(n);
            self.servers[n].is_rolled_back = false;
        }
        self.faults_left -= 1;
    }

    /// Whether a rollback now is within the fault model. Losing only writes after the last reported position
    /// is allowed only if no other store fails. The masters must also be reachable, because a simulated
    /// store, unlike a real one, answers its peers before its first lease.
    fn may_roll_back(&self, n: usize, image: &DiskImage) -> bool {
        let Some(position) = self.servers[n].log_position() else { return false };
        let recorded = self.masters.state.storage().log_position_of(uuid(n));
        let is_alone = self.plan.options.positions_unreported;
        (is_alone || image.log_position < recorded || image.log_position >= position)
            && self.masters.has_leader(self.now)
            && !self.servers[n].is_cut_off_from_masters(self.now)
    }

    /// Compares a store's log with the masters' record, and returns whether it may register. If not, the
    /// store is killed permanently.
    pub(super) fn compare_position(&mut self, n: usize) -> bool {
        let Some(position) = self.servers[n].log_position() else { return true };
        let Ok(Decision::Answer(reply)) =
            self.masters.state.contents().decide(&StoreRequest::AskPosition { uuid: uuid(n) })
        else {
            panic!("the masters do not tell a position");
        };
        let server = &mut self.servers[n];
        let comparison = server.recorded.compare(position, &Ok(reply));
        if comparison == PositionCheck::Complete {
            return true;
        }
        assert!(
            server.is_rolled_back,
            "{} is refused with its own disk: {position}, {comparison:?}",
            server.id
        );
        self.stats.refused_stores += 1;
        self.lose_store(n, false, Span(0));
        false
    }

    /// Checks that inventories alone bring every replica up to date, before any read reveals missing writes.
    pub fn check_inventories(&mut self) {
        if !self.plan.options.inventories {
            return;
        }
        self.run_until("a replica lacks committed writes for good", |world| {
            let configs =
                world.handles.iter().filter_map(|handle| world.masters.state.storage().config(*handle).ok());
            configs.filter(|config| config.code().is_none()).all(|config| {
                let nodes = config
                    .members
                    .iter()
                    .filter_map(|store| world.servers[store_index(*store)].node.as_ref());
                let views: Vec<_> = nodes.map(|node| node.chunk_view(config.handle)).collect();
                let committed = views.iter().flatten().map(|view| view.committed).max().unwrap_or_default();
                views
                    .iter()
                    .all(|view| view.as_ref().map(|view| view.durable).unwrap_or_default() >= committed)
            })
        });
    }

    /// Reports a store's log position. Adds no event or random draw, so that saved plans still reproduce.
    pub(super) fn report_position(&mut self, n: usize, session: SessionId) {
        // No reports in runs with corruption: a damaged last log batch would get the store refused, although
        // it may have a chunk's last good copy.
        let reports = !self.plan.options.has_damage() && !self.plan.options.positions_unreported;
        let Some(position) = self.servers[n].log_position().filter(|_| reports) else { return };
        let server = &mut self.servers[n];
        let state = &mut self.masters.state;
        if let Some(request) = server.recorded.report(server.id, session, position)
            && let Ok(Decision::Propose(command)) = state.contents().decide(&request)
            && let Reply::Store(reply) =
                state.apply(&LogCommand { log_time_ns: 0, wall_ns: 0, salt: 0, command })
        {
            server.recorded.on_reply(position, &reply);
        }
    }
}

fn uuid(n: usize) -> u128 {
    register(n, None, 0).uuid
}
