//! What stores have told the leader about themselves: why they are out of service, and their faults
//! of the last day. Each store saves its list of faults, and brings it to the next leader.

use super::corruption::CORRUPT_COPIES_MAX;
use super::flapping::server_of_outage;
use super::{CORRUPTION_WINDOW_MS, LeaderView};
use crate::Metadata;
use common::problem::{ProblemCode, Subject};
use common::wire::chunk_master::condition::{Fault, FaultRecord, OutageCause, StoreCondition};
use common::wire::health::Severity;
use common::wire::health::events::EventNote;
use common::{ChunkHandle, Principal, StoreId};
use std::collections::BTreeMap;
use std::mem::discriminant;

/// Maximum number of faults of each kind that are kept of a store. Far fewer call for a new disk.
const FAULTS_PER_KIND_MAX: usize = 32;
/// A record is renewed or displaced only at this age, in seconds. So a store that reports damage without a
/// pause rarely has to write its list.
const RECORD_STABLE_S: u64 = 600;
/// A store repeats the cause of its outage every second. After this many milliseconds without that, its
/// chunkserver may have ended.
const CAUSE_VALID_MS: u64 = 5_000;
/// A stop is reported once, and has to be known until the outage is an event, in milliseconds.
const STOP_VALID_MS: u64 = 30_000;
/// A store whose disk has failed this often within a day is reported, even if it serves again.
pub(super) const DISK_ERRORS_MAX: u64 = 3;

/// The reports of all stores. `now_ns` is always the log's time, and `wall_ns` the masters' time of day.
#[derive(Clone, Debug, Default)]
pub struct StoreConditions {
    /// The cause of each outage, and the log's time until which it is valid.
    outages: BTreeMap<StoreId, (OutageCause, u64)>,
    /// An empty list means that the faults of the store are known to have expired.
    faults: BTreeMap<StoreId, Vec<FaultRecord>>,
}

impl StoreConditions {
    /// Takes the report of a store. Returns the faults that the store has to keep.
    pub fn on_report(
        &mut self,
        store: StoreId,
        condition: &StoreCondition,
        now_ns: u64,
        wall_ns: i64,
    ) -> Vec<FaultRecord> {
        self.outages.remove(&store);
        if let Some(cause) = condition.outage {
            let valid_ms = if cause == OutageCause::Stopped { STOP_VALID_MS } else { CAUSE_VALID_MS };
            self.outages.insert(store, (cause, now_ns + valid_ms * 1_000_000));
        }

        let now_s = seconds(wall_ns);
        for record in condition.faults.iter().take(2 * FAULTS_PER_KIND_MAX) {
            self.merge(store, *record, now_s);
        }
        if condition.outage == Some(OutageCause::DiskFailed) {
            self.add(store, Fault::DiskError(condition.session), now_s);
        }
        self.faults.get(&store).cloned().unwrap_or_default()
    }

    /// Counts a copy in use that its store has reported as damaged.
    pub fn on_damage(&mut self, store: StoreId, handle: ChunkHandle, wall_ns: i64) {
        self.add(store, Fault::Damage(handle), seconds(wall_ns));
    }

    /// Forgets old faults, and the stores that were forgotten or declared lost.
    pub fn expire(&mut self, state: &Metadata, wall_ns: i64) {
        self.outages.retain(|id, _| is_listed(state, *id));
        self.faults.retain(|id, _| is_listed(state, *id));
        self.faults.values_mut().for_each(|records| expire_records(records, seconds(wall_ns)));
    }

    /// Adds the outages and the counts of faults to a view that has its times.
    pub fn complete(&self, mut view: LeaderView, state: &Metadata) -> LeaderView {
        let causes = self.outages.keys().filter_map(|id| Some((*id, self.cause_of(*id, view.now_ns)?)));
        view.outage_causes = causes.collect();
        view.corrupt_counts = self.counts(view.wall_ns, |fault| matches!(fault, Fault::Damage(_)));
        view.disk_error_counts = self.counts(view.wall_ns, |fault| matches!(fault, Fault::DiskError(_)));
        self.inherit_warnings(&mut view, state);
        view
    }

    /// Names the server as the actor if an event is the beginning of its planned outage. By that,
    /// all later leaders know that this outage is no flapping.
    pub fn mark_if_planned(&self, note: &mut EventNote, state: &Metadata, now_ns: u64) {
        let Some(server) = server_of_outage(note, state) else { return };
        let is_planned = match server {
            Principal::Master(id) => {
                state.storage().stores().maintained_masters(now_ns).any(|(other, _)| other == id)
            }
            Principal::Server(_) | Principal::Client(_) => {
                matches!(note.subject(), Some(Subject::Store(id))
                    if self.cause_of(id, now_ns) == Some(OutageCause::Stopped))
            }
        };
        if is_planned {
            note.actor = server.to_string();
        }
    }

    fn cause_of(&self, store: StoreId, now_ns: u64) -> Option<OutageCause> {
        self.outages.get(&store).filter(|(_, until_ns)| now_ns < *until_ns).map(|(cause, _)| *cause)
    }

    fn add(&mut self, store: StoreId, fault: Fault, now_s: u64) {
        self.merge(store, FaultRecord { fault, first_s: now_s, last_s: now_s }, now_s);
    }

    fn merge(&mut self, store: StoreId, new: FaultRecord, now_s: u64) {
        let records = self.faults.entry(store).or_default();
        let is_outdated = |old: &FaultRecord| new.last_s.saturating_sub(old.last_s) >= RECORD_STABLE_S;
        let is_of_kind = |old: &FaultRecord| discriminant(&old.fault) == discriminant(&new.fault);

        if let Some(known) = records.iter_mut().find(|old| old.fault == new.fault) {
            known.first_s = known.first_s.min(new.first_s);
            if is_outdated(known) {
                known.last_s = new.last_s;
            }
        } else if records.iter().copied().filter(is_of_kind).count() < FAULTS_PER_KIND_MAX {
            records.push(new);
        } else if let Some(old) = records.iter_mut().find(|old| is_of_kind(old) && is_outdated(old)) {
            // The problem keeps its age, or alerts would take it for a new one.
            *old = FaultRecord { first_s: old.first_s.min(new.first_s), ..new };
        }
        expire_records(records, now_s);
    }

    /// For each store with such faults: their number, and the age of the first in milliseconds.
    fn counts(&self, wall_ns: i64, is_counted: fn(Fault) -> bool) -> BTreeMap<StoreId, (u64, u64)> {
        let counts = self.faults.iter().filter_map(|(id, records)| {
            let times = records.iter().filter(|record| is_counted(record.fault)).map(|record| record.first_s);
            let age_s = seconds(wall_ns).saturating_sub(times.clone().min()?);
            Some((*id, (times.count() as u64, age_s * 1000)))
        });
        counts.collect()
    }

    /// Upholds the warnings of earlier leaders for stores that have not brought their faults: those that are
    /// down, run an earlier build, or could not save them.
    fn inherit_warnings(&self, view: &mut LeaderView, state: &Metadata) {
        for (key, severity) in state.journal().events().open_problems() {
            let Some(code) = key.known_code() else { continue };
            let (counts, least) = match (code, severity) {
                (ProblemCode::Corruption, Severity::Critical) => {
                    (&mut view.corrupt_counts, CORRUPT_COPIES_MAX)
                }
                (ProblemCode::Corruption, Severity::Warning) => (&mut view.corrupt_counts, 1),
                (ProblemCode::DiskErrors, _) => (&mut view.disk_error_counts, DISK_ERRORS_MAX),
                _ => continue,
            };
            let Some(since_ns) = state.journal().events().problem_since(code) else { continue };
            let age_ms = view.now_ns.saturating_sub(since_ns) / 1_000_000;
            if let Some(Subject::Store(store)) = Subject::parse(&key.object)
                && is_listed(state, store)
                && !self.faults.contains_key(&store)
                && age_ms < CORRUPTION_WINDOW_MS
            {
                counts.insert(store, (least, age_ms));
            }
        }
    }
}

fn is_listed(state: &Metadata, store: StoreId) -> bool {
    state.storage().store(store).is_some() && !state.storage().is_declared_lost(store)
}

fn seconds(wall_ns: i64) -> u64 {
    wall_ns.max(0) as u64 / 1_000_000_000
}

fn expire_records(records: &mut Vec<FaultRecord>, now_s: u64) {
    records.retain_mut(|record| {
        // A record from a clock that was ahead would otherwise stay until that time.
        record.last_s = record.last_s.min(now_s);
        record.first_s = record.first_s.min(now_s);
        now_s - record.last_s < CORRUPTION_WINDOW_MS / 1000
    });
}
