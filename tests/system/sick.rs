//! Servers that run, but cannot do their work, and what is remembered of them.

mod masters;
mod net;
mod reports;
mod stores;
