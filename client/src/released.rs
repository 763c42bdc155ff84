//! Names that this crate had in earlier releases. Programs written against them still compile.
#![allow(missing_docs, reason = "each deprecation names the replacement")]

mod forwarders;

use crate::{CachedStat, Client, DirEntry, ExactStat, OpenFile, Result, StateVersion};
use common::{ClientId, FileId, LockRange, Lockable, Time};

#[deprecated = "now called `ChunkReport`"]
pub type Story = common::wire::client_master::ChunkReport;
#[deprecated = "now called `CachedStat`"]
pub type Known = CachedStat;
#[deprecated = "now called `ExactStat`"]
pub type Seen = ExactStat;
#[deprecated = "now called `DirEntry`"]
pub type Found = DirEntry;
#[deprecated = "now called `StateVersion`"]
pub type Moment = StateVersion;
#[deprecated = "now called `KernelInvalidation`"]
pub type KernelDrop = crate::KernelInvalidation;
#[deprecated = "now called `InvalidateInKernel`"]
pub type DropInKernel = crate::InvalidateInKernel;

#[doc(hidden)]
impl Client {
    #[deprecated = "now called `lookup_with_chunk`"]
    pub async fn look(&self, path: &[u8]) -> Result<CachedStat> {
        self.lookup_with_chunk(path).await
    }

    #[deprecated = "now called `stat_with_layout`"]
    pub async fn see(&self, path: &[u8]) -> Result<ExactStat> {
        self.stat_with_layout(path).await
    }

    #[deprecated = "now called `exact_stat`"]
    pub async fn exactly(&self, known: CachedStat) -> Result<ExactStat> {
        self.exact_stat(known).await
    }

    #[deprecated = "now called `list_page_plus`"]
    pub async fn look_in(&self, path: &[u8], after: &[u8], limit: u32) -> Result<(Vec<DirEntry>, bool)> {
        self.list_page_plus(path, after, limit).await
    }

    #[deprecated = "now called `lookup_with_length`"]
    pub async fn look_again(&self, path: &[u8], file: FileId) -> Result<CachedStat> {
        self.open_lengths().lookup_with_length(path, file).await
    }

    /// Adds the length of an open file. The directory and the name do not matter.
    #[deprecated = "use `add_recent_length` and `ask_length`"]
    pub async fn add_length(&self, _directory: FileId, _name: &[u8], known: &mut CachedStat) {
        self.open_lengths().add_recent_length(known);
        self.open_lengths().ask_length(known).await;
    }

    #[deprecated = "now called `send_reports`"]
    pub async fn tell_reports(&self) -> std::result::Result<(), crate::Error> {
        self.write_reports().send().await
    }

    #[deprecated = "now called `lock_conflict`"]
    pub async fn in_the_way(
        &self,
        holder: ClientId,
        of: Lockable,
        range: LockRange,
        patient: bool,
    ) -> Result<Option<LockRange>> {
        self.lock_claims().lock_conflict(holder, of, range, patient).await
    }

    #[deprecated = "now called `record_kernel_entry`"]
    pub fn tell_kernel(&self, directory: FileId, name: Option<&[u8]>, inode: FileId, until: Time) {
        self.cached_names().record_kernel_entry(directory, name, inode, until);
    }
}

#[doc(hidden)]
impl OpenFile {
    /// Does nothing: the masters know of a truncation when `truncate` returns.
    #[deprecated = "`truncate` leaves nothing to be done later"]
    pub async fn end_emptying(&self) -> Result<()> {
        Ok(())
    }

    /// Always `false`: a truncated file is empty for all clients.
    #[deprecated = "`truncate` leaves nothing to be done later"]
    pub fn is_emptied_without_room(&self) -> bool {
        false
    }
}
