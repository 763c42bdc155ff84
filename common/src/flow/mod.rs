//! The parts of flow control that clients and stores share. `docs/design/load.md` says how they work together.

pub mod fair;
pub mod progress;
pub mod rate;
pub mod shares;
pub mod window;
