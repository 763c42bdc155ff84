//! Measures how long a master needs after the death of a store until it knows the chunks of that store, and
//! the first ones to repair.

use crate::memory::{Masters, create};
use common::StoreId;
use common::wire::client_master::{MasterReply, Mutation};
use master_core::Command;
use master_core::planner::{KnownStores, Planner, RepairCursor, StoreView, Traffic};
use serde_json::json;
use std::time::Instant;

/// Chunks of each file. Longer files would make the state smaller, but take longer to build.
const CHUNKS_PER_FILE: u64 = 64;
/// Maximum number of chunks that a search of the leader returns.
const SEARCH_RESULTS_MAX: usize = 4096;
const DEAD_STORE: StoreId = StoreId(1);

impl Masters {
    /// Creates a file with this many chunks.
    fn create_file(&mut self, path: String, chunks: u64) -> anyhow::Result<()> {
        let created = self.mutate(create(path, true, true));
        let MasterReply::AttrAndChunk { attr, .. } = created else {
            anyhow::bail!("create a file: {created:?}");
        };
        for index in 1..chunks as u32 {
            let file = attr.file;
            let declare = Some(1);
            let near = String::new();
            let added = self.mutate(Mutation::AddChunk { file, index, declare, near });
            anyhow::ensure!(matches!(added, MasterReply::Chunk(_)), "add a chunk: {added:?}");
        }
        Ok(())
    }
}

/// Measures with this many chunks. It needs no cluster.
pub fn repair(chunks: u64, json: bool) -> anyhow::Result<()> {
    let mut masters = Masters::new();
    let began = Instant::now();
    for file in 0..chunks.div_ceil(CHUNKS_PER_FILE) {
        let rest = chunks - file * CHUNKS_PER_FILE;
        masters.create_file(format!("/{}/{file}", file / 1000), rest.min(CHUNKS_PER_FILE))?;
    }
    let built_s = began.elapsed().as_secs_f64();
    let session = masters.state.storage().store(DEAD_STORE).and_then(|store| store.session());
    let session = session.ok_or_else(|| anyhow::anyhow!("{DEAD_STORE} is not in service"))?;
    masters.apply(Command::StoreDown { store: DEAD_STORE, session });

    let state = &masters.state;
    let began = Instant::now();
    let counts = state.storage().replica_counts(|id| id != DEAD_STORE);
    let counted_us = began.elapsed().as_micros() as u64;
    let began = Instant::now();
    let lost = state.storage().chunks_on(DEAD_STORE).count() as u64;
    let known_us = began.elapsed().as_micros() as u64;
    let began = Instant::now();
    let known = KnownStores { dead: [DEAD_STORE].into(), ..KnownStores::default() };
    let stores = StoreView::new(state, &known, &Traffic::default());
    let (found, _) =
        Planner::new(state, &stores).find_urgent_flaws(RepairCursor::default(), SEARCH_RESULTS_MAX);
    let found_us = began.elapsed().as_micros() as u64;
    let lacking: u64 = counts.iter().filter(|c| c.live < c.want).map(|c| c.chunks).sum();
    anyhow::ensure!(lacking == lost, "{lacking} chunks lack a replica, and {lost} were on {DEAD_STORE}");
    let first = found.len();
    if json {
        println!(
            "{}",
            json!({"chunks": chunks, "lost_replicas": lost, "counted_us": counted_us, "known_us": known_us,
                   "first": first, "first_us": found_us, "built_s": built_s})
        )
    } else {
        println!(
            "{chunks} chunks, {lost} of them on the dead store: counted in {counted_us} us, all known in {known_us} us, the first {first} to repair in {found_us} us"
        )
    }
    Ok(())
}
