//! Events for administrators. `deeds` composes the texts of audit events, and `Journal` keeps them.

mod client_tally;
mod deeds;

pub use crate::state::journal::events::{EventViewer, Events, ProblemKey};
pub use crate::state::journal::load::{LoadHistory, MinuteHistory, TrendHistory};
pub use client_tally::ClientTally;
pub use deeds::AuditedAction;
