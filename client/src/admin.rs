//! Requests of administrators: masters, stores, replicas, quotas, snapshots, members, keys and backups. This
//! folder has no state, and may import all others.
//!
//! Each file has the calls of one subject. Those of version 0.5 are methods of `Client`, where programs rely
//! on them. All others are methods of `Admin`.

pub(crate) mod activity;
pub(crate) mod adoption;
pub(crate) mod backup;
mod caps;
pub(crate) mod certificates;
pub(crate) mod directories;
pub(crate) mod health;
pub(crate) mod masters;
pub(crate) mod probe;
pub(crate) mod replicas;
pub(crate) mod s3_keys;
mod snapshots;
pub(crate) mod stops;
mod stores;
pub(crate) mod tiers;

use crate::Client;

/// Calls for administrators, from [`Client::admin`]. Those that version 0.5 had, such as [`Client::status`],
/// are methods of [`Client`] itself.
#[derive(Clone, Copy)]
pub struct Admin<'a> {
    client: &'a Client,
}

impl Client {
    /// Further calls for administrators. They use this client's connections and have only its rights.
    pub fn admin(&self) -> Admin<'_> {
        Admin { client: self }
    }
}
