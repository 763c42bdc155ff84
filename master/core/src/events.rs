//! Events for administrators. `deeds` composes the texts of audit events, and `Journal` keeps them.

mod deeds;

pub use crate::state::journal::events::{EventViewer, Events, ProblemKey};
pub use crate::state::journal::load::LoadHistory;
pub use deeds::AuditedAction;
