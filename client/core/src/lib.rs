//! The decisions of a client: request numbers, layouts of files, retries after refusals, the choice of
//! replicas, hedged reads, and the number of requests in flight. The crate contains no I/O, so it
//! knows nothing of sockets.

pub mod conn_choice;
pub mod degraded;
pub mod disk_reads;
pub mod file_view;
mod hedge;
mod in_flight_limit;
mod layout;
pub mod names;
mod newest_configs;
mod outages;
pub mod parallel_put;
pub mod push;
pub mod reachability;
mod read_ahead;
mod recent;
pub mod replica_choice;
mod request_counter;
mod retry;
pub mod store_window;
pub mod stream_meter;
pub mod strip_choice;
pub mod write_behind;
mod write_numbers;

pub use hedge::{HedgeBudget, HedgeDelay};
pub use in_flight_limit::{InFlightLimit, SpareWindow, is_long_wire};
pub use layout::{ChunkRange, Layout};
pub use newest_configs::NewestConfigs;
pub use outages::Outages;
pub use read_ahead::ReadAhead;
pub use request_counter::{RequestCounter, RequestTicket};
pub use retry::{Attempts, RetryAction, counted_attempt_time, retry_action};
pub use write_numbers::WriteNumbers;
