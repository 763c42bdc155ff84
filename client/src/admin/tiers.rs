//! Policies for files that exist already.

use crate::masters::unpack;
use crate::support::error::if_supported;
use crate::{Client, FileKind, Result};
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{MasterRequest, Mutation};
use common::wire::path::inode_path;
use common::wire::space::{ADOPTED_CHUNKS_MAX, ADOPTING_FILES_MAX, ColdPolicy, TierReport};
use common::{Code, Feature, FileId};

impl Client {
    /// Sets the label to which cold files below a directory move. `None` inherits the parent's policy.
    pub async fn set_cold_policy(&self, path: &[u8], policy: Option<ColdPolicy>) -> Result<()> {
        self.wait_for_tiers().await?;
        self.mutate(Mutation::SetColdPolicy { path: path.into(), policy }).await.map(drop)
    }

    /// The cold policy of a path, and the labels of stores. Masters of earlier builds have neither.
    ///
    /// # Errors
    /// This client is no administrator.
    pub async fn tiers(&self, path: &[u8]) -> Result<TierReport> {
        match if_supported(self.ask(MasterRequest::Tiers { path: path.into() }).await)? {
            Some(reply) => unpack!(reply, Tiers, "tiers"),
            None => Ok(TierReport::default()),
        }
    }

    /// Applies the current replication and label policy to all existing files below a directory. The data
    /// moves in the background. Returns the number of file names visited. An interrupted call can be
    /// repeated.
    pub async fn apply_policy_to_existing(&self, path: &[u8]) -> Result<u64> {
        self.wait_for_tiers().await?;
        let (mut directories, mut names) = (vec![(self.lookup(path).await?.file, vec![])], 0);
        while let Some((directory, after)) = directories.pop() {
            let (entries, has_more) =
                match self.list_page(&inode_path(directory), &after, LIST_PAGE_MAX).await {
                    // The directory was deleted meanwhile.
                    Err(error) if error.code() == Some(Code::NoSuchFileId) => continue,
                    page => page?,
                };
            directories
                .extend(entries.last().filter(|_| has_more).map(|last| (directory, last.name.clone())));
            let of_kind = |kind| {
                entries.iter().filter(move |entry| entry.attr.kind == kind).map(|entry| entry.attr.file)
            };
            directories.extend(of_kind(FileKind::Directory).map(|id| (id, vec![])));
            for files in of_kind(FileKind::File).collect::<Vec<_>>().chunks(ADOPTING_FILES_MAX) {
                self.adopt_policy(files.to_vec()).await?;
                names += files.len() as u64;
            }
        }
        Ok(names)
    }

    async fn adopt_policy(&self, mut files: Vec<FileId>) -> Result<()> {
        let mut first = 0;
        while !files.is_empty() {
            let reply = self.mutate(Mutation::AdoptPolicy { files, first }).await?;
            files = unpack!(reply, Unfinished, "adopt a policy")?;
            first += ADOPTED_CHUNKS_MAX;
        }
        Ok(())
    }

    async fn wait_for_tiers(&self) -> Result<()> {
        self.wait_for_feature(Feature::Tiers, |what| tracing::info!("waiting for {what}")).await.map(drop)
    }
}
