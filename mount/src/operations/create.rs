//! Creation of files that programs open with `O_CREAT` and that the kernel has not found in its lookup.

use crate::kernel::{EntryName, Errno, Outcome};
use crate::operations::calls::Call;
use crate::operations::{Mount, path_of};
use crate::pending::AffectedName;
use client::{Attr, Error, ExactStat, Owner, Unsaved};
use common::Code;
use fuser::FileHandle;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a creation is repeated if other programs keep creating and deleting the same file.
const CONTENDED_CREATE_TIMEOUT: Duration = Duration::from_millis(200);
/// Interval between attempts to create such a contended file.
const RETRY_DELAY: Duration = Duration::from_millis(1);

fn is_refused<T>(made: &client::Result<T>, codes: &[Code]) -> bool {
    matches!(made, Err(Error::Refused(refusal)) if codes.contains(&refusal.code))
}

impl Mount {
    /// Creates a file and opens it. If `exclusive`, the file must not exist.
    pub async fn create(
        self: Arc<Self>,
        place: EntryName,
        mode: u32,
        owner: Owner,
        handle: FileHandle,
        exclusive: bool,
        call: Call,
    ) -> Outcome<Attr> {
        let caller = call.caller;
        let mount = self.clone();
        let unused = self.clone();
        let name = place.clone();
        let delayed = async move {
            let with_chunk = mount.handles.expects_data();
            let seen = match mount.pending.try_create_delayed(&name, mode, owner, with_chunk).await {
                // Another client has created the file since the kernel's lookup.
                Err(Errno::EEXIST) if !exclusive => None,
                made => made?,
            };
            let Some(seen) = seen else { return Ok(None) };
            mount.opener().open_new(&seen, handle).await;

            // No other client can see the file until its name is sent.
            let id = seen.attr.file;
            let pending = Arc::downgrade(&mount.pending);
            let is_unnamed = move || pending.upgrade().is_some_and(|pending| pending.has_unsent_name(id));
            mount.handles.open_file(id)?.keep_private_while(is_unnamed);
            mount.saver().begin_change(seen.attr.file, Unsaved::Data);
            if with_chunk {
                mount.pending.pin_until_named(seen.attr.file);
            }
            Ok(Some(seen.attr))
        };

        let close = move |made: Option<Attr>| made.iter().for_each(|attr| unused.close(attr.file, handle));
        if let Some(attr) = self.calls().run(call.clone(), delayed, close).await? {
            return Ok(attr);
        }

        let mount = self.clone();
        let name = place.clone();
        let made = async move { mount.make_file(&name, mode, owner, exclusive, caller.0).await };
        let seen = self.calls().run(call, made, drop).await?;

        if !self.view.is_strict() {
            self.pending.new_files().on_created(seen.attr.clone(), place, caller.0);
        }
        self.opener().open_new(&seen, handle).await;
        Ok(seen.attr)
    }

    /// Creates a file at the masters.
    async fn make_file(
        &self,
        place: &EntryName,
        mode: u32,
        owner: Owner,
        exclusive: bool,
        thread: u32,
    ) -> Outcome<ExactStat> {
        let path = path_of(place)?;
        let _guard = self.pending.flush_for_change(&[AffectedName::NewOrDirectory(place)], &[]).await?;

        let is_there = |made: &client::Result<ExactStat>| !exclusive && is_refused(made, &[Code::Exists]);
        let mut made = self.make_empty_file(&path, mode, owner).await;
        if is_there(&made) && !self.view.create_retries().gets_estale(thread, Instant::now()) {
            // The kernel would not retry after a second `ESTALE`, so retry here: other programs keep creating
            // and deleting the file.
            let until = Instant::now() + CONTENDED_CREATE_TIMEOUT;
            while is_there(&made) && Instant::now() < until {
                tokio::time::sleep(RETRY_DELAY).await;
                made = self.make_empty_file(&path, mode, owner).await;
            }
        }

        self.pending.avoid_delegation_if_unknown(place.directory, &made);
        if is_there(&made)
            && let Err(error) = &made
        {
            // Another program has created the file since the kernel looked. After `ESTALE` the kernel looks
            // again, and opens the existing file: it still has to check the permissions, and to truncate the
            // file if the program wants that.
            return Err(Errno::ESTALE.caused_by(error));
        }
        made.map_err(Errno::from)
    }

    /// Creates an empty file, together with its first chunk if it will probably get data soon.
    async fn make_empty_file(&self, path: &[u8], mode: u32, owner: Owner) -> client::Result<ExactStat> {
        let chunk = self.handles.expects_data();
        let made = self.client.make_file(path.to_vec(), mode, owner, chunk).await;
        if chunk && is_refused(&made, &[Code::NoServers, Code::QuotaExceeded]) {
            // An empty file needs no space. The first write requests a chunk, and fails if there is no space
            // for it.
            self.client.make_file(path.to_vec(), mode, owner, false).await
        } else {
            made
        }
    }
}
