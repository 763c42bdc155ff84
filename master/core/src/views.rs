//! Reads that span several owners. A view is a few shared references and the `Step`, so it is passed by
//! value. Its fields say all that it can read, and it makes narrower views from them.

pub(crate) mod caches;
pub(crate) mod callers;
pub(crate) mod conflicts;
pub(crate) mod contents;
pub(crate) mod keys;
pub(crate) mod limits;
pub(crate) mod lookup;
pub(crate) mod objects;
pub(crate) mod queries;
pub(crate) mod transfers;
pub(crate) mod trees;
