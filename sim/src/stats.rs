//! What a run of the simulator counts.

/// Statistics of a run that kept all guarantees.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunStats {
    /// Acknowledged writes, all of which were found at the end.
    pub acked_writes: u64,
    /// Reads during the run that returned the right data.
    pub reads: u64,
    /// The subset of `reads` that read a store's disk directly.
    pub direct_reads: u64,
    /// Attempts to add a replica.
    pub repairs: u64,
    /// Replicas that have moved to another disk of their server.
    pub intra_server_moves: u64,
    /// Chunks that were lost because more stores were lost than the fault model allows.
    pub lost_chunks: u64,
    /// Data that was defragmented, in bytes. Only the last process of each store counts.
    pub defragmented_bytes: u64,
    /// Bytes that compaction has moved. Only the last process of each store counts.
    pub compacted_bytes: u64,
    /// Chunks that were created as clones of others.
    pub clones: u64,
    /// Uploads whose chunks were moved to another file.
    pub uploads: u64,
    /// Replicas that joined a chunk which a put had declared but not finished.
    pub unfinished_copies: u64,
    /// Chunks of puts that had strips in the end.
    pub coded_put_chunks: u64,
    /// Stores that were refused because they were set back to an earlier image.
    pub refused_stores: u64,
    /// Conversions of a chunk to strips.
    pub coded_chunks: u64,
    /// Conversions back to replicas.
    pub decoded_chunks: u64,
    /// Strips that were built again.
    pub rebuilt_strips: u64,
    /// Streams that have decoded a whole chunk at the client.
    pub degraded_streams: u64,
    /// Primaries that were moved for a writer that could not reach them.
    pub primary_moves: u64,
    pub duration_ms: u64,
    /// Hash of the outputs of all stores, if requested.
    pub fingerprint: u64,
}

impl std::ops::Add for RunStats {
    type Output = RunStats;
    fn add(self, more: RunStats) -> RunStats {
        RunStats {
            acked_writes: self.acked_writes + more.acked_writes,
            reads: self.reads + more.reads,
            direct_reads: self.direct_reads + more.direct_reads,
            repairs: self.repairs + more.repairs,
            intra_server_moves: self.intra_server_moves + more.intra_server_moves,
            lost_chunks: self.lost_chunks + more.lost_chunks,
            defragmented_bytes: self.defragmented_bytes + more.defragmented_bytes,
            compacted_bytes: self.compacted_bytes + more.compacted_bytes,
            clones: self.clones + more.clones,
            uploads: self.uploads + more.uploads,
            unfinished_copies: self.unfinished_copies + more.unfinished_copies,
            coded_put_chunks: self.coded_put_chunks + more.coded_put_chunks,
            refused_stores: self.refused_stores + more.refused_stores,
            coded_chunks: self.coded_chunks + more.coded_chunks,
            decoded_chunks: self.decoded_chunks + more.decoded_chunks,
            rebuilt_strips: self.rebuilt_strips + more.rebuilt_strips,
            degraded_streams: self.degraded_streams + more.degraded_streams,
            primary_moves: self.primary_moves + more.primary_moves,
            duration_ms: self.duration_ms + more.duration_ms,
            fingerprint: self.fingerprint.wrapping_add(more.fingerprint),
        }
    }
}
