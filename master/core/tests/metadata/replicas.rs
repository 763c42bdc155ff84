//! Stores, and the repair of the chunks on them.

mod details;
mod many_stores;
mod planner;
mod repair;
mod survivor;
mod tiers;
