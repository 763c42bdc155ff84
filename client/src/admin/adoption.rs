//! Gives existing files the policy of their directory.

use crate::masters::unpack;
use crate::support::error::if_supported;
use crate::{Admin, FileKind, Result};
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{MasterRequest, Mutation, Policy};
use common::wire::path::inode_path;
use common::wire::space::{
    ADOPTED_CHUNKS_MAX, ADOPTING_FILES_MAX, Growth, PolicySurvey, ServerRoom, SurveyPage,
};
use common::{Code, FileId, Refusal, ServerId};
use std::collections::BTreeMap;

/// How often the files of a directory are surveyed again, until none of them has another policy.
const REPEATED_PASSES_MAX: usize = 3;

/// A label whose stores cannot take the replicas that a policy asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpaceLack {
    /// The label; empty for all stores.
    pub label: String,
    /// The length of all new replicas.
    pub needed_bytes: u64,
    /// How much of that fits before the stores are nearly full.
    pub fitting_bytes: u64,
}

/// What one pass over a directory has counted.
struct AdoptionPass {
    names: u64,
    /// The files that had another policy.
    adopted: usize,
}

/// The sum of a label's `Growth` in all pages.
#[derive(Default)]
struct TotalGrowth {
    needed_bytes: u64,
    servers: BTreeMap<ServerId, ServerRoom>,
}

impl TotalGrowth {
    fn add(&mut self, growth: &Growth) {
        self.needed_bytes += growth.needed_bytes;
        for room in &growth.servers {
            let add = |sum: &mut ServerRoom| sum.eligible_bytes += room.eligible_bytes;
            self.servers.entry(room.server).and_modify(add).or_insert(*room);
        }
    }

    fn lack(&self, label: String) -> Option<SpaceLack> {
        let fitting_bytes = self.servers.values().map(|room| room.free_bytes.min(room.eligible_bytes)).sum();
        (fitting_bytes < self.needed_bytes).then_some(SpaceLack {
            label,
            needed_bytes: self.needed_bytes,
            fitting_bytes,
        })
    }
}

impl Admin<'_> {
    /// Applies the current replication and label policy to all existing files below a directory. The data
    /// moves in the background. Returns the number of file names below it. An interrupted call can be
    /// repeated.
    ///
    /// # Errors
    /// `Busy` if files with another policy keep arriving in the directory.
    pub async fn apply_policy_to_existing(self, path: &[u8]) -> Result<u64> {
        let directory = self.directory_to_adopt(path).await?;
        for _ in 0..=REPEATED_PASSES_MAX {
            match if_supported(self.adopt_by_survey(directory).await)? {
                None => return self.adopt_by_listing(directory).await,
                Some(AdoptionPass { names, adopted: 0 }) => return Ok(names),
                Some(_) => {}
            }
        }
        let why =
            "files with another policy keep arriving there; stop the program that moves them, and try again";
        Err(Refusal::new(Code::Busy, why).into())
    }

    async fn directory_to_adopt(&self, path: &[u8]) -> Result<FileId> {
        self.wait_for_tiers().await?;
        let attr = self.client.lookup(path).await?;
        let code = match attr.kind {
            _ if attr.file.is_in_snapshot() => Code::ReadOnly,
            FileKind::Directory => return Ok(attr.file),
            _ => Code::NotADirectory,
        };
        Err(Refusal::new(code, String::from_utf8_lossy(path)).into())
    }

    async fn survey_page(&self, survey: PolicySurvey) -> Result<SurveyPage> {
        unpack!(self.client.ask(MasterRequest::Survey(Box::new(survey))).await?, Survey, "survey policies")
    }

    /// Makes one pass over the files below a directory.
    async fn adopt_by_survey(&self, directory: FileId) -> Result<AdoptionPass> {
        let mut names = 0;
        let mut adopted = 0;
        let mut next = Some(FileId(0));
        while let Some(from) = next {
            let page = self.survey_page(PolicySurvey { directory, proposed: None, from }).await?;
            for files in page.files.chunks(ADOPTING_FILES_MAX) {
                self.adopt_policy(files.to_vec()).await?;
            }
            names += page.names;
            adopted += page.files.len();
            next = page.next;
        }
        Ok(AdoptionPass { names, adopted })
    }

    /// Walks the tree, for masters that know no survey. This can miss files that are renamed meanwhile.
    async fn adopt_by_listing(&self, root: FileId) -> Result<u64> {
        let mut directories = vec![(root, vec![])];
        let mut names = 0;
        while let Some((directory, after)) = directories.pop() {
            let (entries, has_more) =
                match self.client.list_page(&inode_path(directory), &after, LIST_PAGE_MAX).await {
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
            let reply = self.client.mutate(Mutation::AdoptPolicy { files, first }).await?;
            files = unpack!(reply, Unfinished, "adopt a policy")?;
            first += ADOPTED_CHUNKS_MAX;
        }
        Ok(())
    }

    /// The space that [`Admin::apply_policy_to_existing`] would lack, after [`Admin::set_policy`] with
    /// `proposed` if there is one. This changes nothing. Masters of version 0.5 or earlier cannot tell, and
    /// report no lack.
    pub async fn space_lack_of_existing(
        self,
        path: &[u8],
        proposed: Option<Policy>,
    ) -> Result<Option<SpaceLack>> {
        let directory = self.directory_to_adopt(path).await?;
        let mut labels = BTreeMap::<String, TotalGrowth>::new();
        let mut next = Some(FileId(0));
        while let Some(from) = next {
            let survey = PolicySurvey { directory, proposed: proposed.clone(), from };
            let Some(page) = if_supported(self.survey_page(survey).await)? else { return Ok(None) };
            for growth in &page.growth {
                labels.entry(growth.label.clone()).or_default().add(growth);
            }
            next = page.next;
        }
        Ok(labels.into_iter().find_map(|(label, total)| total.lack(label)))
    }
}
