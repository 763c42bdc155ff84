//! Names that this crate had in earlier releases. Programs written against them still compile.

use crate::{CachedStat, Client, DirEntry, ExactStat, OpenFile, Result, StateVersion};
use common::FileId;

/// The former name of `ChunkReport`.
#[deprecated = "now called `ChunkReport`"]
pub type Story = common::wire::client_master::ChunkReport;
/// The former name of `CachedStat`.
#[deprecated = "now called `CachedStat`"]
pub type Known = CachedStat;
/// The former name of `ExactStat`.
#[deprecated = "now called `ExactStat`"]
pub type Seen = ExactStat;
/// The former name of `DirEntry`.
#[deprecated = "now called `DirEntry`"]
pub type Found = DirEntry;
/// The former name of `StateVersion`.
#[deprecated = "now called `StateVersion`"]
pub type Moment = StateVersion;

impl Client {
    /// The former name of `lookup_with_chunk`.
    #[deprecated = "now called `lookup_with_chunk`"]
    pub async fn look(&self, path: &[u8]) -> Result<CachedStat> {
        self.lookup_with_chunk(path).await
    }

    /// The former name of `stat_with_layout`.
    #[deprecated = "now called `stat_with_layout`"]
    pub async fn see(&self, path: &[u8]) -> Result<ExactStat> {
        self.stat_with_layout(path).await
    }

    /// The former name of `exact_stat`.
    #[deprecated = "now called `exact_stat`"]
    pub async fn exactly(&self, known: CachedStat) -> Result<ExactStat> {
        self.exact_stat(known).await
    }

    /// The former name of `list_page_plus`.
    #[deprecated = "now called `list_page_plus`"]
    pub async fn look_in(&self, path: &[u8], after: &[u8], limit: u32) -> Result<(Vec<DirEntry>, bool)> {
        self.list_page_plus(path, after, limit).await
    }

    /// The former name of `lookup_with_length`.
    #[deprecated = "now called `lookup_with_length`"]
    pub async fn look_again(&self, path: &[u8], file: FileId) -> Result<CachedStat> {
        self.lookup_with_length(path, file).await
    }

    /// Adds the length of an open file. The directory and the name do not matter.
    #[deprecated = "use `add_recent_length` and `ask_length`"]
    pub async fn add_length(&self, _directory: FileId, _name: &[u8], known: &mut CachedStat) {
        self.add_recent_length(known);
        self.ask_length(known).await;
    }

    /// The former name of `send_reports`.
    #[deprecated = "now called `send_reports`"]
    pub async fn tell_reports(&self) -> std::result::Result<(), crate::Error> {
        self.send_reports().await
    }
}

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
