//! Writers that are fenced: they lose their locks, or their worker crashes. Like a paused virtual machine, a
//! writer does not know that, and goes on until a store refuses it.

use super::World;
use super::parts::oracle::AckedWrite;
use common::fence::{WriterIds, fence_covers};
use common::wire::client_master::{Condition, MasterReply, MasterRequest, Mutation};
use common::{ClientId, Code, LockRange, Lockable, RequestId, Time};
use master_core::leader::EvictionStep;
use master_core::{Command, LogCommand};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Fencing {
    holder_count: u64,
    /// Fences of crashed workers whose successors wait for the stores.
    awaited_fences: Vec<ClientId>,
    /// Fences that all stores enforce, each with the time at which that was confirmed.
    enforced_fences: Vec<(ClientId, Time)>,
    /// The holders that were evicted, and not only silent.
    evicted: BTreeSet<ClientId>,
    /// The claims that were released, by their holders, without those of files that were claimed since.
    untaken: BTreeMap<ClientId, Vec<Lockable>>,
}

impl Fencing {
    /// Checks I13: no fenced write is ordered after a write that began after the fence was confirmed.
    pub fn check_order(&self, acked: &[AckedWrite]) {
        for &(fence, confirmed) in &self.enforced_fences {
            let later = || acked.iter().filter(|write| write.begun_at > confirmed);
            for fenced in acked.iter().filter(|write| fence_covers(fence, write.id)) {
                let overtaken =
                    later().find(|next| next.handle == fenced.handle && next.serial <= fenced.serial);
                assert!(
                    overtaken.is_none(),
                    "write {} to {} has passed the fence {fence:?}",
                    fenced.serial,
                    fenced.handle
                );
            }
        }
    }
}

impl World {
    /// Gives a writer a fresh range of client ids, and registers it as a lock holder.
    pub(super) fn begin_locks(&mut self, writer: usize) {
        self.fencing.holder_count += 1;
        let ids = WriterIds::first(self.fencing.holder_count);
        let begin = Mutation::BeginLocks { holder: ids.holder(), name: String::new() };
        assert_eq!(self.mutate(begin), MasterReply::Done);
        self.writers[writer].id = ids.id(0);
        // Each holder locks a different byte of its writer's first file.
        let Some(chunk) = self.masters.state.storage().chunk(self.handles[writer % self.handles.len()])
        else {
            return;
        };
        let holder = ids.holder();
        let of = Lockable { file: chunk.file, flock: false };
        let range =
            LockRange { first: self.fencing.holder_count, last: self.fencing.holder_count, exclusive: true };
        if let MasterReply::Claimed { .. } =
            self.mutate(Mutation::Claim { holder, of, range, patient: false })
        {
            self.fencing.untaken.values_mut().for_each(|claims| claims.retain(|claim| *claim != of));
        }
        self.mutate(Mutation::Unclaim { holder, of, keep: [range].into_iter().collect(), recalled: false });
    }

    /// If `crashed` is set, fences only the writer's current worker. Otherwise the writer loses its locks: each
    /// third one by an eviction, and the others by their silence.
    pub(super) fn fence(&mut self, writer: usize, crashed: bool) {
        let ids = WriterIds::of(self.writers[writer].id);
        let fence = if crashed {
            self.fencing.awaited_fences.push(ids.fence());
            Mutation::Fence { last: ids.fence() }
        } else if writer.is_multiple_of(3) {
            self.fencing.evicted.insert(ids.holder());
            Mutation::Evict { holder: ids.holder() }
        } else {
            self.apply(Command::Fence { holder: ids.holder() });
            return;
        };
        assert_eq!(self.mutate(fence), MasterReply::Done);
    }

    /// A store has refused a writer as fenced.
    pub(super) fn on_fenced(&mut self, writer: usize) {
        let id = self.writers[writer].id;
        let locks = self.masters.state.sharing().locks();
        assert!(locks.fences().covering(id).is_some(), "{id} is refused, but not fenced");
        let ids = WriterIds::of(id);
        match locks.require_holder(ids.holder()) {
            Ok(()) => self.writers[writer].id = ids.next().id(0),
            Err(_) => match self.reclaim(ids.holder()) {
                Some(next) => self.writers[writer].id = WriterIds::of_holder(next).id(0),
                None => self.begin_locks(writer),
            },
        }
    }

    /// Asks for the locks of a fenced holder, and returns its next id if it gets any. Checks I13: it gets those
    /// that nobody has taken, and no others. A writer that would have to wait gives them up.
    fn reclaim(&mut self, holder: ClientId) -> Option<ClientId> {
        let untaken =
            self.fencing.untaken.remove(&holder).filter(|_| !self.fencing.evicted.contains(&holder));
        let untaken = untaken.unwrap_or_default();
        if let MasterReply::Refused { code, .. } = self.mutate(Mutation::ReclaimLocks { holder }) {
            assert!(matches!(code, Code::Busy | Code::ClientEnded), "{code:?}");
            assert_eq!(untaken, [], "{holder:?} has lost locks that nobody wanted");
            return None;
        }
        let answer = self.masters.state.answer(None, MasterRequest::Claims { holder });
        let Ok(MasterReply::Claims { holder: next, files }) = answer else { panic!("{answer:?}") };
        assert_eq!(files, untaken, "{holder:?} gets other locks back than those that nobody has taken");
        self.trace.push(format!("{} reclaim {holder:?}", self.now.0));
        Some(next)
    }

    /// Releases locks and lets new workers begin, as the leader decides.
    pub(super) fn confirm_fences(&mut self) {
        let state = &self.masters.state;
        let leader = &mut self.masters.leader;
        state.sharing().locks().holders().for_each(|holder| _ = leader.on_holder_contact(holder, self.now));

        let is_enforced = |last: &mut ClientId| {
            state
                .sharing()
                .locks()
                .fences()
                .covering(*last)
                .is_some_and(|fence| leader.leases.all_enforce_fence(state, fence))
        };
        self.fencing
            .enforced_fences
            .extend(self.fencing.awaited_fences.extract_if(.., is_enforced).map(|last| (last, self.now)));

        for (holder, step) in leader.holders_to_evict(self.now, state) {
            if step == EvictionStep::Release {
                self.check_nothing_uncommitted(holder);
                self.trace.push(format!("{} release {holder:?}", self.now.0));
                let claimed = self.masters.state.sharing().locks().claimed_by(holder);
                self.apply(Command::EndLocks { holder });
                claimed.iter().for_each(|of| self.check_late_truncation(holder, *of));
                self.fencing.untaken.insert(holder, claimed);
                self.fencing.enforced_fences.push((holder, self.now));
            }
        }
    }

    /// Checks I13: a truncation that has waited since before the loss of its lock would not change the file.
    fn check_late_truncation(&self, holder: ClientId, of: Lockable) {
        let mut state = self.masters.state.clone();
        let before = state.contents().layout(of.file, 0, u32::MAX);
        let Ok(MasterReply::Layout { chunks, .. }) = &before else { return };
        let only = chunks.last().map(|last| last.config.handle);
        let mutation = Mutation::Empty { file: of.file, only, chunk: false, near: String::new() }
            .only_if(Condition::Holder(holder));
        let command = Command::Mutate { request: RequestId { client: holder, seq: 1 }, lowest: 1, mutation };
        state.apply(&LogCommand { log_time_ns: self.now.0, wall_ns: 0, salt: 0, command });
        assert!(
            state.contents().layout(of.file, 0, u32::MAX) == before,
            "{holder:?} empties {} without its lock",
            of.file
        );
    }

    /// Checks I13: unless a primary has failed, no write commits after its writer's locks are released.
    fn check_nothing_uncommitted(&self, holder: ClientId) {
        let state = &self.masters.state;
        let is_first_epoch =
            |handle| state.storage().config(handle).is_ok_and(|config| config.epoch.number() == 1);
        if !self.handles.iter().copied().all(is_first_epoch) {
            return;
        }
        let claimed = state.sharing().locks().claimed_by(holder);
        let is_locked = |handle| {
            state.storage().chunk(handle).is_some_and(|chunk| claimed.iter().any(|of| of.file == chunk.file))
        };
        for server in
            self.servers.iter().filter(|server| server.incarnation == 1 && self.masters.is_up(server.id))
        {
            let uncommitted = server.node.iter().flat_map(|node| node.pending_fenced_writers());
            let late =
                uncommitted.filter(|(id, handle)| fence_covers(holder, *id) && is_locked(*handle)).count();
            assert_eq!(
                late, 0,
                "{} has uncommitted writes of {holder:?}, whose locks are released",
                server.id
            );
        }
    }
}
