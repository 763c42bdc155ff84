//! What only the tests of this program need.

pub mod browser;
pub mod private_keys;
pub mod recorder;
pub mod stalls;
