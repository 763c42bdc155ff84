//! The state that all kinds of clients and faults share. No part sees `World` or schedules an event: it gets
//! the time as an argument, and returns what follows.

mod hard_disks;
pub(super) mod network;
pub(super) mod oracle;
pub(super) mod reads;
pub(super) mod server;
pub(super) mod servers;
