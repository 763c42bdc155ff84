//! The owners of files, as `ls` shows them.

use client::Attr;
use nix::unistd::{Gid, Group, Uid, User};
use std::collections::HashMap;

/// Formats owners. Caches user and group names, since a lookup can query a directory service.
pub struct OwnerFormatter {
    is_numeric: bool,
    cache: HashMap<(u32, u32), String>,
}

impl OwnerFormatter {
    pub fn new(is_numeric: bool) -> OwnerFormatter {
        OwnerFormatter { is_numeric, cache: HashMap::new() }
    }

    /// The columns of user and group. They are numbers if this machine has no names for them.
    pub fn columns(&mut self, &Attr { uid, gid, .. }: &Attr) -> &str {
        let has_names = !self.is_numeric;
        self.cache.entry((uid, gid)).or_insert_with(|| {
            let user = has_names.then(|| User::from_uid(Uid::from_raw(uid)).ok().flatten()).flatten();
            let group = has_names.then(|| Group::from_gid(Gid::from_raw(gid)).ok().flatten()).flatten();
            let user = user.map_or_else(|| uid.to_string(), |user| user.name);
            let group = group.map_or_else(|| gid.to_string(), |group| group.name);
            format!(" {user:<8} {group:<8}")
        })
    }
}
