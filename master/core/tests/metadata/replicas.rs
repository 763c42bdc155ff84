//! Stores, and the repair of the chunks on them.

mod details;
mod repair;
mod survivor;
