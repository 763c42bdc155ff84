//! Requests of administrators: masters, stores, replicas, quotas, snapshots, members, keys and backups. This
//! folder has no state, and may import all others.
//!
//! Each file has the methods of `Admin` for one subject.

pub(crate) mod activity;
pub(crate) mod adoption;
pub(crate) mod backup;
mod caps;
pub(crate) mod certificates;
pub(crate) mod directories;
pub(crate) mod health;
mod locks;
pub(crate) mod masters;
pub(crate) mod probe;
pub(crate) mod replicas;
pub(crate) mod s3_keys;
mod snapshots;
pub(crate) mod stops;
mod stores;
pub(crate) mod tiers;

use crate::Client;

/// Calls for administrators, from [`Client::admin`].
///
/// | Task | Start with |
/// |---|---|
/// | Keep snapshots | [`Self::take_snapshot`], [`Self::snapshots`], [`Self::delete_snapshot`], [`Self::differences`] |
/// | Limit space and load | [`Self::usage`], [`Self::set_quota`], [`Self::set_cap`] |
/// | Choose redundancy and tiers | [`Self::set_policy`], [`Self::set_erasure`], [`Self::set_cold_policy`] |
/// | Monitor the cluster | [`Self::health_report`], [`Self::status`], [`Self::stores`], [`Self::events`] |
/// | Maintain servers | [`Self::what_if`], [`Self::plan_stop`], [`Self::drain`], [`Self::change_masters`], [`Self::backup`] |
/// | Grant and revoke access | [`Self::admit`], [`Self::add_s3_key`], [`Self::remove_member`] |
/// | Free the locks of a mount | [`Self::locks`], [`Self::evict`] |
#[derive(Clone, Copy)]
pub struct Admin<'a> {
    client: &'a Client,
}

impl Client {
    /// The calls for administrators. They use this client's connections and have only its rights.
    pub fn admin(&self) -> Admin<'_> {
        Admin { client: self }
    }
}
