//! Coded chunks: the jobs that give a chunk strips, rebuild one, or give it replicas again; and which files
//! are coded. This folder owns no state but the policies. It changes that of `chunks`, and of files only seals a chunk.

pub(crate) mod jobs;
pub(crate) mod policy;
