//! Who may use a cluster, while certificates are made, replaced and revoked.

mod access;
pub mod clocks;
mod closing;
mod history;
mod limited;
mod removed;
mod rotation;
