//! Moves the role of primary away from a store that sends heartbeats, but that a client cannot reach.
//!
//! The client may be the faulty one, so its report alone never removes or suspects a store. The new primary needs
//! the old one for its takeover. If it cannot reach it either, its own reports lead to that.

use super::complaints::UnreachableStore;
use crate::leader::{Leadership, PROPOSAL_TIMEOUT, ReplicaReport};
use crate::{Answer, Command, Decision, FailureKind, Metadata, StoreLiveness, require};
use common::wire::ChunkConfig;
use common::wire::chunk_master::StoreReply;
use common::{ChunkHandle, Code, Epoch, Mutant, Principal, Refusal, Span, StoreId, Time};
use std::collections::{BTreeMap, VecDeque};

/// The role does not return to a store for this time. Each move cancels the chunk's repair, conversion and
/// clones, so two clients that miss different stores must not pass it back and forth.
const NO_RETURN_FOR: Span = Span::from_ms(600_000);
/// Maximum number of moves for one client within `RATE_WINDOW`.
const CLIENT_MOVES_MAX: u32 = 50;
const RATE_WINDOW: Span = Span::from_ms(1000);
/// Maximum number of moves within `NO_RETURN_FOR`. One client can use less than an eighth of them.
const MOVES_MAX: usize = 262_144;
/// Maximum number of old moves that one report forgets.
const EXPIRED_PER_STEP_MAX: usize = 64;

/// The client that has sent a report.
#[derive(Clone, Debug)]
pub struct Reporter {
    /// The name in the client's certificate, if it has one.
    pub principal: Option<Principal>,
    pub host: String,
}

/// What the rate of moves is counted for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RateKey {
    Certificate(Principal),
    Host(String),
}

impl Reporter {
    fn rate_key(&self) -> RateKey {
        self.principal.map_or_else(|| RateKey::Host(self.host.clone()), RateKey::Certificate)
    }

    fn name(&self, state: &Metadata) -> String {
        match self.principal {
            Some(who) => format!("{} at {}", state.access().name_of(who), self.host),
            None => self.host.clone(),
        }
    }
}

/// What a client says about a primary.
#[derive(Clone, Copy, Debug)]
pub enum PrimaryFailure {
    /// A request has failed, for whatever reason. Clients of earlier builds report nothing else.
    Silent { may_write: bool },
    /// The primary answers no probes, but the replica `to` does. Only a client that may write gets a move.
    Unreachable { to: StoreId, may_write: bool },
}

/// A client's report about the primary of a chunk.
#[derive(Clone, Debug)]
pub struct PrimaryReport {
    pub reporter: Reporter,
    pub handle: ChunkHandle,
    pub epoch: Epoch,
    pub failure: PrimaryFailure,
}

/// The recent moves of primaries, which limit further ones.
#[derive(Clone, Debug, Default)]
pub(in crate::leader) struct PrimaryMoves {
    /// When and in which epoch the role was last taken from a store.
    departures: BTreeMap<(ChunkHandle, StoreId), (Time, Epoch)>,
    /// All moves, oldest first.
    history: VecDeque<(Time, ChunkHandle, StoreId)>,
    window_began: Time,
    /// The moves since `window_began`.
    counts: BTreeMap<RateKey, u32>,
}

impl PrimaryMoves {
    fn has_left(&self, now: Time, handle: ChunkHandle, store: StoreId) -> bool {
        self.departures.get(&(handle, store)).is_some_and(|(at, _)| now.since(*at) < NO_RETURN_FOR)
    }

    /// Records a move away from the primary of `config`, if the limits allow it.
    fn admit(&mut self, now: Time, config: &ChunkConfig, reporter: &Reporter) -> Answer<()> {
        self.expire(now);
        let ChunkConfig { handle, epoch, primary, .. } = *config;
        let last = self.departures.get(&(handle, primary));
        let is_proposed = last.is_some_and(|(at, of)| *of == epoch && now.since(*at) < PROPOSAL_TIMEOUT);
        require(!is_proposed, Code::Busy, format_args!("the primary of {handle} is being moved; try again"))?;
        require(
            self.history.len() < MOVES_MAX,
            Code::Frozen,
            "too many primaries were moved in ten minutes",
        )?;
        let count = self.counts.entry(reporter.rate_key()).or_default();
        require(*count < CLIENT_MOVES_MAX, Code::Busy, "this client moves too many primaries; try again")?;

        *count += 1;
        self.departures.insert((handle, primary), (now, epoch));
        self.history.push_back((now, handle, primary));
        Ok(())
    }

    fn expire(&mut self, now: Time) {
        if now.since(self.window_began) >= RATE_WINDOW {
            self.window_began = now;
            self.counts.clear();
        }
        for _ in 0..EXPIRED_PER_STEP_MAX {
            let oldest = self.history.front().filter(|(at, ..)| now.since(*at) >= NO_RETURN_FOR);
            let Some(&(_, handle, store)) = oldest else { return };
            self.history.pop_front();
            if !self.has_left(now, handle, store) {
                self.departures.remove(&(handle, store));
            }
        }
    }
}

fn is_suspected(state: &Metadata, store: StoreId) -> bool {
    state.storage().store(store).is_some_and(|store| store.suspected)
}

impl Leadership {
    /// Handles a client's report about a primary. One that has no heartbeats or is slow leaves the chunk. Any
    /// other only loses its role: to the replica that the client names, or to any if other stores suspect it.
    ///
    /// # Errors
    /// The chunk does not exist, or the move is refused. After `Busy` the client repeats its report, and
    /// otherwise it names another replica.
    pub fn on_primary_report(
        &mut self,
        now: Time,
        state: &Metadata,
        report: &PrimaryReport,
    ) -> Answer<Decision> {
        let PrimaryReport { ref reporter, handle, epoch, failure } = *report;
        let config = state.storage().config_unless_lost(handle)?;
        let liveness = self.leases.liveness(now, state, config.primary);
        if config.epoch != epoch || !matches!(liveness, StoreLiveness::Live | StoreLiveness::Late) {
            return self.on_silent_primary(now, state, handle, epoch);
        }

        match failure {
            PrimaryFailure::Silent { may_write: true } if self.is_slow_and_spare(now, state, &config) => {
                let remove = vec![config.primary];
                Ok(Decision::Propose(Command::Reconfigure { handle, epoch, remove, primary: None }))
            }
            // It may be dead, and a new primary would then only wait for it.
            _ if liveness == StoreLiveness::Late => match failure {
                PrimaryFailure::Silent { .. } => Ok(Decision::Answer(StoreReply::Config(config))),
                PrimaryFailure::Unreachable { .. } => {
                    Err(Refusal::new(Code::Busy, "the heartbeat of the primary is late; try again"))
                }
            },
            PrimaryFailure::Silent { .. } => {
                let should_move = is_suspected(state, config.primary)
                    && self.complaints.add_failed_request(now, config.primary);
                // The client has not asked for a move, and would take a refusal for the result of its request.
                for to in config.members.iter().filter(|_| should_move) {
                    if let Ok(decision) = self.move_primary(now, state, &config, *to, reporter) {
                        return Ok(decision);
                    }
                }
                self.on_silent_primary(now, state, handle, epoch)
            }
            PrimaryFailure::Unreachable { to, may_write } => {
                let decision = if may_write {
                    self.move_primary(now, state, &config, to, reporter)
                } else {
                    Err(Refusal::new(Code::NoRight, "only a client that may write can move a primary"))
                };
                let is_refused = decision.as_ref().is_err_and(|refusal| refusal.code != Code::Busy);
                self.complaints.add(now, config.primary, reporter.name(state), is_refused);
                if decision.is_ok() {
                    self.complaints.add_move(now, config.primary);
                }
                decision
            }
        }
    }

    /// A slow primary would report itself, but only when the writer's data has crossed its link.
    fn is_slow_and_spare(&self, now: Time, state: &Metadata, config: &ChunkConfig) -> bool {
        self.suspicions.is_slow(now, config.primary)
            && config.code().is_none()
            && state.storage().may_remove_replicas(state.step(), config.handle, &[config.primary]).is_ok()
    }

    /// The stores that clients have lately reported as unreachable.
    pub fn unreachable_stores(&self, now: Time) -> Vec<UnreachableStore> {
        self.complaints.list(now)
    }

    /// The replica that a primary reports as silent, if stores and clients have both missed it already. Its
    /// heartbeats then prove nothing, and each further chunk would only wait for the same verdict.
    /// A primary that also misses another of the `members` may be the faulty one, so it has to wait.
    pub(super) fn confirmed_silence(
        &self,
        now: Time,
        state: &Metadata,
        report: &ReplicaReport,
        members: &[StoreId],
    ) -> Option<StoreId> {
        let [store] = report.suspects[..] else { return None };
        let is_credible = report.failure == FailureKind::Silent && !is_suspected(state, report.reporter);
        let is_missed = is_suspected(state, store) && self.complaints.has_recent_move(now, store);
        let mut others = members.iter().filter(|member| ![store, report.reporter].contains(member));
        let misses_others = others.any(|other| self.suspicions.is_reporting(now, report.reporter, *other));
        (is_credible && is_missed && !misses_others).then_some(store)
    }

    fn move_primary(
        &mut self,
        now: Time,
        state: &Metadata,
        config: &ChunkConfig,
        to: StoreId,
        reporter: &Reporter,
    ) -> Answer<Decision> {
        let ChunkConfig { handle, epoch, primary, .. } = *config;
        let is_secondary = to != primary && config.members.contains(&to);
        require(is_secondary, Code::BadArgument, format_args!("{to} is no secondary of {handle}"))?;
        // A new primary that could neither reach nor remove the old one would stop the chunk for all clients.
        if !Mutant::MovesWithoutSpare.on() {
            state.storage().may_remove_replicas(state.step(), handle, &[primary])?;
        }
        let is_fit = self.leases.liveness(now, state, to) == StoreLiveness::Live && !is_suspected(state, to);
        require(is_fit, Code::Frozen, format_args!("{to} is down or suspected"))?;
        let returns = self.primary_moves.has_left(now, handle, to) && !Mutant::PrimaryMovesBack.on();
        require(
            !returns,
            Code::Frozen,
            format_args!("a client could not reach {to} as the primary of {handle}"),
        )?;

        self.primary_moves.admit(now, config, reporter)?;
        Ok(Decision::Propose(Command::Reconfigure { handle, epoch, remove: vec![], primary: Some(to) }))
    }
}
