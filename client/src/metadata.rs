//! Names, attributes, locks and lengths. This folder owns the lengths that are still to be reported
//! (`WriteReports`), those learned from primaries (`LastChunks`), and the chunks that are still to be sealed
//! (`SealQueue`). It may import `layout` and all below it, and moves no data.

pub(crate) mod delegations;
pub(crate) mod length_reports;
pub(crate) mod locks;
pub(crate) mod lookups;
pub(crate) mod name_cache;
pub(crate) mod namespace;
pub(crate) mod open_lengths;
pub(crate) mod posix;
pub(crate) mod remote_changes;
pub(crate) mod seals;
pub(crate) mod succession;
pub(crate) mod version;
