//! Encodes the whole state, for Raft snapshots and backups, and decodes it. Encoding works on a clone, in the
//! background. This file fixes the order of the tables, and each owner restores its own (`restore.rs`).
//!
//! The state is a sequence of parts, each with some rows of one table. A row can have any size: that of a
//! file lists all its chunks. So parts are bounded by bytes (`state::parts`), and decoded whatever their
//! size. Raft snapshots save the largest tables as pages instead (`pages.rs`).

pub mod backup;
pub mod disk_budget;
pub(crate) mod pages;
mod restore;
pub(crate) mod saved_pages;
#[cfg(test)]
mod tests;

use crate::Metadata;
use crate::state::parts::{
    Fragments, NextIds, Part, Sink, StateHeader, Stopped, bounded_parts, emit_rows, keeping_error, parts,
    rows_of,
};
use crate::state::storage::chunks::table::ChunkTables;
use crate::tree::tables::PagedTables;
use common::Code;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use pages::{Page, pages_of};

/// Versions of the encoding, newest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
enum EncodingVersion {
    /// Has owners, hard links, access and change times, and extended attributes. Earlier versions are not
    /// read.
    V2 = 2,
}

/// The tables that an encoding contains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tables {
    All,
    Unpaged,
}

impl Metadata {
    /// Encodes the state as a sequence of parts, each of at most `PART_BYTES_MAX` bytes. Stops at the first
    /// error of `emit`.
    pub fn encode<E>(&self, emit: impl FnMut(Vec<u8>) -> Result<(), E>) -> Result<(), E> {
        keeping_error(emit, |emit| emit_state(self, Tables::All, emit))
    }

    /// Like `encode`, but without the rows that `pages` returns.
    pub fn encode_unpaged<E>(&self, emit: impl FnMut(Vec<u8>) -> Result<(), E>) -> Result<(), E> {
        keeping_error(emit, |emit| emit_state(self, Tables::Unpaged, emit))
    }

    pub fn decode(parts: impl Iterator<Item = impl AsRef<[u8]>>) -> Result<Metadata, Code> {
        Metadata::load(std::iter::empty(), parts)
    }

    /// The pages of the live tree and of the chunks, each table in the order of its keys. `encode_unpaged`
    /// has the rest of the state.
    pub fn pages(&self) -> impl Iterator<Item = Page> {
        pages_of(self.namespace().tree(), self.storage().chunks().tables())
    }

    /// Builds a state from the results of `pages` and of `encode_unpaged`, each in its order.
    pub fn load(
        pages: impl Iterator<Item = Page>,
        mut unpaged: impl Iterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Metadata, Code> {
        let mut tree = PagedTables::default();
        let mut chunks = ChunkTables::new();
        for page in pages {
            if !page.append_to(&mut tree, &mut chunks) {
                return Err(Code::BadBody);
            }
        }
        let mut fragments = Fragments::default();
        let mut parts = unpaged.by_ref().filter_map(|part| fragments.decode(part.as_ref()).transpose());
        let state = restore::from_parts(tree, chunks, &mut parts)?;
        if fragments.is_empty() { Ok(state) } else { Err(Code::BadBody) }
    }
}

/// Encodes the state. This function is not generic, so that the code for all tables is compiled once.
fn emit_state(state: &Metadata, tables: Tables, emit: &mut Sink<Vec<u8>>) -> Result<(), Stopped> {
    let mut out = |part: Part| bounded_parts(common::wire::to_vec(&part)).try_for_each(&mut *emit);
    emit_head(state, &mut out)?;
    if tables == Tables::All {
        emit_paged_tables(state, &mut out)?;
    }
    emit_other_tables(state, &mut out)
}

fn emit_head(state: &Metadata, out: &mut Sink<Part>) -> Result<(), Stopped> {
    let chunks = state.storage().chunks().tables();
    let stores = state.storage().stores().tables();
    out(Part::Head(StateHeader {
        version: EncodingVersion::V2 as u16,
        clock_ns: state.clock_ns(),
        applied_entries: state.journal().applied_entries(),
        digest: state.journal().digest(),
        checkpoint_digest: state.journal().checkpoint_digest(),
        generation: state.step().generation,
        next_ids: NextIds {
            file: state.namespace().next_file(),
            chunk: chunks.next_chunk,
            store: stores.next_store,
            server: stores.next_server,
            session: stores.next_session,
            replica_set: chunks.next_set,
        },
        store_table_version: stores.version,
    }))?;
    out(Part::Rules(state.step().rules.0))
}

fn emit_paged_tables(state: &Metadata, out: &mut Sink<Part>) -> Result<(), Stopped> {
    let tree = state.namespace().tree();
    parts(tree.inodes().iter(), Part::Inodes, out)?;
    emit_rows(tree.dentries().iter().map(pages::dentry_row), Part::Dentries, out)?;
    parts(tree.totals().iter(), Part::Totals, out)?;
    for (id, extra) in tree.extras().iter() {
        // One inode per part, because extended attributes can be large.
        out(Part::Extra(id, extra.clone()))?;
    }
    emit_rows(tree.tags().iter(), Part::Tags, out)?;
    emit_rows(tree.data_times().iter(), Part::DataTimes, out)?;
    parts(state.storage().chunks().tables().chunks.iter(), Part::Chunks, out)?;
    parts(state.storage().chunks().tables().codings.iter(), Part::Codings, out)
}

fn emit_other_tables(state: &Metadata, out: &mut Sink<Part>) -> Result<(), Stopped> {
    let namespace = state.namespace();
    let storage = state.storage();
    let chunks = storage.chunks().tables();
    let stores = storage.stores().tables();
    let removals = storage.removals().tables();
    let repairs = storage.attempts().tables();
    let snapshots = state.history().snapshots().tables();
    let locks = state.sharing().locks().tables();

    parts(rows_of(namespace.tree().policies()), Part::Policies, out)?;
    parts(rows_of(namespace.quotas().limits()), Part::Quotas, out)?;
    parts(rows_of(&**namespace.file_policies()), Part::FilePolicies, out)?;
    parts(rows_of(&chunks.sets), Part::ReplicaSets, out)?;
    parts(rows_of(&stores.records), Part::Stores, out)?;
    parts(rows_of(&stores.servers), Part::Servers, out)?;

    for client in state.journal().clients().all() {
        // One client per part, because it may have many remembered answers.
        out(Part::Clients(vec![(*client.0, client.1.clone())]))?;
    }
    parts(rows_of(namespace.trash().entries()), Part::Trash, out)?;
    parts(namespace.unnamed().iter(), Part::UnnamedFiles, out)?;

    parts(rows_of(&removals.unconfirmed), Part::UnconfirmedRemovals, out)?;
    parts(rows_of(&removals.deletions), Part::Deletions, out)?;
    parts(rows_of(&repairs.repairs), Part::Repairs, out)?;
    out(Part::NextAttempt(repairs.next_attempt))?;
    parts(rows_of(&removals.old_copies), Part::OldCopies, out)?;
    parts(rows_of(&stores.draining), Part::DrainingServers, out)?;
    parts(rows_of(&repairs.moves), Part::MovingChunks, out)?;

    out(Part::NextSnapshot(snapshots.next_snapshot))?;
    let mut base = namespace.tree();
    for (number, snapshot) in snapshots.snapshots.iter().rev() {
        out(Part::Snapshot(*number, snapshot.head.clone()))?;

        let tree = &snapshot.tree;
        let inodes = tree.inodes().diff_from(base.inodes()).map(|(id, inode)| (id, inode.cloned()));
        emit_rows(inodes, Part::InodesDiff, out)?;
        let dentries = tree.dentries().diff_from(base.dentries());
        let dentries = dentries.map(|((dir, name), child)| ((dir, name.to_vec()), child));
        emit_rows(dentries, Part::DentriesDiff, out)?;

        emit_rows(diff_from(tree.policies(), base.policies()), Part::PoliciesDiff, out)?;
        let totals = tree.totals().diff_from(base.totals()).map(|(id, totals)| (id, totals.copied()));
        emit_rows(totals, Part::TotalsDiff, out)?;
        emit_rows(tree.tags().diff_from(base.tags()), Part::TagsDiff, out)?;
        for (id, extra) in tree.extras().diff_from(base.extras()) {
            out(Part::ExtraDiff(id, extra.cloned()))?;
        }

        base = tree;
    }

    parts(rows_of(&snapshots.kept_chunks), Part::KeptChunks, out)?;
    parts(rows_of(&snapshots.forks), Part::Forks, out)?;
    parts(rows_of(&snapshots.pending_forks), Part::PendingFork, out)?;
    parts(rows_of(&snapshots.fork_stores), Part::ForkStores, out)?;

    parts(rows_of(&stores.maintained_servers), Part::MaintainedServers, out)?;
    parts(rows_of(&stores.declared_lost), Part::LostStores, out)?;
    out(Part::TrashEmptiedNs(namespace.trash().emptied_ns()))?;

    parts(rows_of(&locks.holders), Part::LockHolders, out)?;
    for claim in &locks.claims {
        // One delegation per part, because it may have many ranges.
        out(Part::Claims(vec![(*claim.0, claim.1.clone())]))?;
    }
    parts(rows_of(&locks.contended), Part::ContendedLocks, out)?;
    parts(rows_of(state.history().clones()), Part::Clones, out)?;
    parts(rows_of(&stores.details), Part::StoreDetails, out)?;

    state.access().emit_members(out)?;
    parts(rows_of(namespace.client_roots().orphan_roots()), Part::OrphanRoots, out)?;
    state.access().emit_rotation(out)?;

    parts(rows_of(state.sharing().delegations().holders()), Part::DelegationHolders, out)?;
    parts(rows_of(state.sharing().delegations().directories()), Part::Delegations, out)?;
    parts(rows_of(state.sharing().delegations().contended()), Part::ContendedDirectories, out)?;
    parts(rows_of(state.sharing().overwriting().all()), Part::Overwriting, out)?;
    state.access().emit_roles(out)?;

    parts(rows_of(&stores.log_positions), Part::StorePositions, out)?;
    parts(rows_of(&chunks.strip_sets), Part::StripSets, out)?;
    parts(rows_of(storage.jobs()), Part::Jobs, out)?;
    parts(rows_of(namespace.erasure_policies()), Part::ErasurePolicies, out)?;
    emit_rows(locks.fences.after(0).map(|fence| (fence.number, fence.last_id)), Part::Fences, out)?;

    parts(namespace.ledger().charges(), Part::Charges, out)?;
    parts(rows_of(namespace.ledger().open_reports()), Part::OpenFileReports, out)?;
    parts(rows_of(namespace.trash().quotas_of_entries()), Part::TrashQuotas, out)?;
    parts(rows_of(&stores.labels), Part::StoreLabels, out)?;
    parts(rows_of(namespace.cold_policies()), Part::ColdPolicies, out)?;

    emit_rows(state.journal().events().recorded(), Part::Events, out)?;
    parts(rows_of(state.journal().events().open()), Part::OpenProblems, out)?;
    parts(rows_of(state.journal().load_history().all()), Part::LoadHistory, out)?;
    parts(rows_of(&stores.maintained_masters), Part::MaintainedMasters, out)?;

    parts(rows_of(state.history().retention().marks()), Part::SnapshotMarks, out)?;
    parts(rows_of(state.history().retention().plans()), Part::DirectoryPlans, out)?;
    parts(rows_of(namespace.lifecycles().all()), Part::Lifecycles, out)?;

    parts(rows_of(state.journal().trends().all()), Part::Trends, out)?;
    parts(rows_of(namespace.lifecycles().forms()), Part::LifecycleForms, out)?;

    parts(rows_of(&locks.silent), Part::SilentHolders, out)?;
    parts(rows_of(locks.lapsed.holders()), Part::LapsedHolders, out)?;
    parts(rows_of(locks.lapsed.claims()), Part::LapsedClaims, out)?;
    if state.history().backups() != Default::default() {
        out(Part::Backups(state.history().backups()))?;
    }

    parts(rows_of(&stores.draining_stores), Part::DrainingStores, out)?;
    stores.accepted_size.map(Part::AcceptedSize).map_or(Ok(()), out)
}

/// The changes that turn `other` into `this`: values to insert, and keys to remove.
fn diff_from<'a, K: Ord + Clone, V: PartialEq + Clone>(
    this: &'a OrdMap<K, V>,
    other: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (K, Option<V>)> + 'a {
    other.diff(this).map(|item| match item {
        DiffItem::Add(key, value) => (key.clone(), Some(value.clone())),
        DiffItem::Update { new, .. } => (new.0.clone(), Some(new.1.clone())),
        DiffItem::Remove(key, _) => (key.clone(), None),
    })
}
