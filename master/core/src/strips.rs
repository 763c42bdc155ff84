//! Erasure coding: the policies, and the jobs that encode a chunk, rebuild a strip, or decode a chunk. This
//! folder owns only the policies. It changes `chunks`, and touches files only to seal a chunk.

pub(crate) mod jobs;
pub(crate) mod policy;
