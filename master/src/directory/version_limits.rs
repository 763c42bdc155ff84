//! The file in which a master keeps the `rules` that it has seen on other masters. Earlier builds ignore it.

use super::{read_if_exists, remove_if_exists};
use crate::raft::checksummed;
use anyhow::Context;
use master_core::leader::VersionLimits;
use std::path::Path;

const FILE: &str = "rules-of-others";

pub fn load(dir: &Path) -> anyhow::Result<VersionLimits> {
    let path = dir.join(FILE);
    let Some(bytes) = read_if_exists(&path, std::fs::read)? else { return Ok(VersionLimits::default()) };
    checksummed::verify(&bytes).and_then(|bytes| common::wire::from_slice(bytes).ok()).with_context(|| {
        format!(
            "{} is damaged: delete it, and set `rules` on this master if you need the way back (docs/upgrade.md)",
            path.display()
        )
    })
}

pub fn save(dir: &Path, limits: &VersionLimits) -> anyhow::Result<()> {
    let path = dir.join(FILE);
    let saved = match limits.lowest() {
        Some(_) => common_net::write_private(&path, &checksummed::wrap(&common::wire::to_vec(limits))),
        None => remove_if_exists(&path),
    };
    saved.with_context(|| format!("write {}", path.display()))
}
