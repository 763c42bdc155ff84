//! `Lookups` resolves names for the kernel: from the client's cache, in a delegated directory, or at the
//! masters. `Stats` completes the attributes.

use crate::handles::Handles;
use crate::kernel::attr::KernelAttr;
use crate::kernel::{EntryName, Errno, Outcome};
use crate::operations::stats::Stats;
use crate::operations::{Mount, path_of};
use crate::pending::PendingChanges;
use crate::view::KernelView;
use crate::view::replies::EntryRequest;
use client::file_view::Age;
use client::write_behind::Found;
use client::{Client, FileKind, boot_time};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Longest time that a lookup waits for the length of a file.
const LENGTH_REQUEST_TIMEOUT: Duration = Duration::from_millis(25);

pub struct Lookups<'a> {
    client: &'a Client,
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    handles: &'a Handles,
    stats: Stats<'a>,
}

impl Mount {
    pub fn lookups(&self) -> Lookups<'_> {
        Lookups {
            client: &self.client,
            view: &self.view,
            pending: &self.pending,
            handles: &self.handles,
            stats: self.stats(),
        }
    }
}

impl Lookups<'_> {
    /// The result of a lookup, if the client's cache has it.
    pub fn cached_lookup(&self, request: &EntryRequest) -> Option<Outcome<KernelAttr>> {
        let place = &request.name;
        let thread = request.thread;
        let recent_names = self.view.recent_names();
        let found = self
            .client
            .cached_names()
            .known_name(place.directory, &place.name)
            .filter(|_| !self.pending.has_write_behind())?;
        let Some((attr, read_ns)) = found else {
            recent_names.on_failed_lookup(place, thread);
            return Some(Err(Errno::ENOENT));
        };
        let is_plain =
            attr.kind != FileKind::File && !recent_names.may_race_with_rename(&attr, place, thread);
        is_plain.then(|| {
            recent_names.record(&attr, place.clone(), Some(thread));
            Ok(KernelAttr::exact(attr, read_ns))
        })
    }

    pub async fn lookup(
        &self,
        EntryRequest { name: place, thread, requested_at }: EntryRequest,
    ) -> Outcome<KernelAttr> {
        let found = self.look_up_name(&place, thread).await;
        match &found {
            Ok(stat) => self.view.check_rename_race(place, &stat.attr, thread, requested_at).await?,
            Err(_) => self.view.recent_names().on_failed_lookup(&place, thread),
        }
        found
    }

    async fn look_up_name(&self, place: &EntryName, thread: u32) -> Outcome<KernelAttr> {
        path_of(place)?;
        let directory = place.directory;
        let name = &place.name;
        let began = boot_time();
        if self.pending.has_write_behind()
            && let Some(stat) = self.try_look_up_delegated(place, thread).await?
        {
            return Ok(if stat.is_exact { stat.with_age(Age::Fresh(began)) } else { stat });
        }

        let requested_at = Instant::now();
        let known = self.client.cached_names().look_up(directory, name).await?;
        let (known, requested_at) = self.stats.with_deferred_attrs(known, requested_at).await?;

        // The kernel holds the directory's lock, which can block other clients' changes. So wait only briefly
        // for the length: the kernel sends `getattr` if it needs exact attributes.
        let attr = known.attr.clone();
        let mut known = known;
        let may_be_recent = !self.view.is_strict() && self.handles.get(attr.file).is_none();
        let exact = async {
            if may_be_recent {
                self.client.open_lengths().add_recent_length(&mut known);
            }
            self.stats.exact_stat(known, requested_at).await
        };
        let Ok(seen) = tokio::time::timeout(LENGTH_REQUEST_TIMEOUT, exact).await else {
            return Ok(KernelAttr::inexact(attr));
        };

        let seen = seen?;
        if seen.attr.kind == FileKind::Directory {
            self.pending.on_directory_found(&seen.attr, directory);
        }
        Ok(KernelAttr::from(seen).with_age(if may_be_recent {
            Age::Recent(began)
        } else {
            Age::Fresh(began)
        }))
    }

    /// Looks a name up in a delegated directory. Returns `None` if the masters have to do it.
    async fn try_look_up_delegated(&self, place: &EntryName, thread: u32) -> Outcome<Option<KernelAttr>> {
        let directory = place.directory;
        let since = boot_time();
        match self.pending.look_up_delegated(place, thread).await? {
            Found::Attr(attr) => return Ok(Some(KernelAttr::exact(attr, 0))),
            Found::Absent => return Err(Errno::ENOENT),
            Found::Inode(inode) => {
                if let Some(attr) = self.stats.attr_as_listed(inode) {
                    return Ok(Some(KernelAttr::inexact(attr)));
                }
                self.pending.flush_inode(inode).await?;
                match self.stats.stat(inode).await {
                    Ok(attr) if attr.links > 0 => {
                        let was_delegated = self.pending.is_delegated_since(inode, since);
                        return Ok(Some(KernelAttr::exact(attr, 0).with_delegation(was_delegated)));
                    }
                    // The delegation was returned meanwhile, and another client has removed or replaced the
                    // name.
                    Ok(_) | Err(Errno::ESTALE) => {}
                    Err(e) => return Err(e),
                }
            }
            Found::Unknown => {}
        }

        self.pending.flush_inode(directory).await?;
        Ok(None)
    }
}
