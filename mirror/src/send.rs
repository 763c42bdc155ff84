//! Turns the masters' list of differences into records, with the data of the files.

use crate::decisions::extents::{Action, FilePlan, Part, extents_of};
use crate::decisions::order::needed_from;
use crate::directory::Directory;
use crate::pipeline::map_ahead;
use crate::record::{Extent, Header, Record, ResumePoint, shown};
use crate::stream::{Records, Stream};
use anyhow::{Context, Result, ensure};
use client::{Client, SettledFile};
use common::wire::client_master::differences::{Change, Difference, Step, TreeVersion};
use common::wire::client_master::snapshots::StreamPosition;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::ops::Range;
use std::sync::Arc;

/// How many files are looked up in advance.
pub(crate) const FILES_AHEAD: usize = 64;
/// How many changes and pieces of up to 1 MiB are read in advance.
const PIECES_AHEAD: usize = 32;

/// The stream from one snapshot of a directory to another one, without the data before a position.
pub async fn send(directory: &Directory, from: ResumePoint) -> Result<Stream<'static>> {
    let all = directory.snapshots().await?;
    let find = |identity| all.identified(identity).context("a snapshot of this transfer has been deleted");
    let (base, goal) = (from.base.map(find).transpose()?, find(from.goal)?);
    let header = Header {
        source: directory.site(),
        base: from.base,
        base_name: base.map_or(vec![], |base| base.name.clone()),
        goal: from.goal,
        goal_name: goal.name.clone(),
        taken_ns: goal.taken_ns,
        position: from.position,
    };
    let versions = Versions { base: base.map(|base| base.number), goal: Some(goal.number) };
    Ok(Stream { header, records: versions.records(directory, from.position) })
}

/// The numbers of two snapshots. `None` stands for an empty directory.
#[derive(Clone, Copy)]
pub(crate) struct Versions {
    pub base: Option<u64>,
    pub goal: Option<u64>,
}

/// The two versions of a file.
struct FilePair {
    path: Vec<u8>,
    old: Option<SettledFile>,
    new: SettledFile,
}

/// What becomes one or several successive records.
enum Piece {
    Ready(Record),
    Range(Arc<FilePair>, Range<u64>, Action),
}

impl Versions {
    fn differences(self, directory: &Directory) -> BoxStream<'static, Result<Difference>> {
        directory.differences(TreeVersion::from(self.base), TreeVersion::from(self.goal))
    }

    /// The changes with exact lengths, but without data.
    pub fn changes(self, directory: &Directory) -> BoxStream<'static, Result<Change>> {
        let client = directory.client().clone();
        map_ahead(self.differences(directory), FILES_AHEAD, move |mut difference| {
            let client = client.clone();
            async move { self.open(&client, &mut difference, false).await.map(|_| difference.change) }
        })
    }

    pub fn records(self, directory: &Directory, position: StreamPosition) -> Records<'static> {
        let (client, mut count) = (directory.client().clone(), 0);
        let files = map_ahead(self.differences(directory), FILES_AHEAD, move |difference| {
            count += 1;
            self.pieces(client.clone(), difference, needed_from(position, count - 1))
        });
        let records = map_ahead(files.try_flatten().boxed(), PIECES_AHEAD, Piece::read);
        records.map_ok(|records| stream::iter(records).map(anyhow::Ok)).try_flatten().boxed()
    }

    /// Makes the length in a change exact. Returns the file of the goal if that or `needs_data` has opened it.
    pub async fn open(
        self,
        client: &Client,
        difference: &mut Difference,
        needs_data: bool,
    ) -> Result<Option<SettledFile>> {
        let Difference { change: Change { path, step }, file, is_open, .. } = difference;
        let (length, has_data) = match step {
            Step::Shrink { length } => (length, false),
            Step::Inode(inode) => (&mut inode.length, inode.has_new_data),
            _ => return Ok(None),
        };
        let Some(goal) = self.goal.filter(|_| *is_open || needs_data && has_data) else { return Ok(None) };
        let opened =
            SettledFile::open(client, file.in_snapshot(goal)).await.with_context(|| reading(path))?;
        *length = opened.length();
        Ok(Some(opened))
    }

    /// A change, and the pieces of its file from an offset on.
    async fn pieces(
        self,
        client: Client,
        mut difference: Difference,
        from: Option<u64>,
    ) -> Result<BoxStream<'static, Result<Piece>>> {
        let new = self.open(&client, &mut difference, from.is_some()).await?;
        let Difference { change, file, .. } = difference;
        let (mut truncation, mut ranges) = (None, None);
        if let (Step::Inode(inode), Some(new), Some(from)) = (&change.step, new, from)
            && inode.has_new_data
        {
            let (path, mut old) = (change.path.clone(), None);
            if let Some(base) = self.base.filter(|_| !inode.is_new) {
                old = Some(
                    SettledFile::open(&client, file.in_snapshot(base))
                        .await
                        .with_context(|| reading(&path))?,
                );
            }
            let plan = FilePlan::new(&old.as_ref().map_or(vec![], parts_of), &parts_of(&new));
            truncation = plan
                .truncation
                .filter(|_| from == 0)
                .map(|length| Record::Extent(Extent::Truncate { length }));
            let files = Arc::new(FilePair { path, old, new });
            ranges = Some(
                plan.pieces(from).map(move |(range, action)| Piece::Range(files.clone(), range, action)),
            );
        }
        let ready = [Record::Change(change)].into_iter().chain(truncation).map(Piece::Ready);
        Ok(stream::iter(ready.chain(ranges.into_iter().flatten())).map(Ok).boxed())
    }
}

pub(crate) fn reading(path: &[u8]) -> String {
    format!("read {} in its snapshot", shown(path))
}

pub(crate) fn parts_of(file: &SettledFile) -> Vec<Part> {
    let chunks = file.chunks().iter();
    chunks
        .map(|chunk| Part { range: chunk.start..chunk.start + chunk.length, handle: chunk.config.handle })
        .collect()
}

impl Piece {
    async fn read(self) -> Result<Vec<Record>> {
        let (files, range, action) = match self {
            Piece::Ready(record) => return Ok(vec![record]),
            Piece::Range(files, range, action) => (files, range, action),
        };
        let (offset, length) = (range.start, range.end - range.start);
        if action == Action::Hole {
            return Ok(vec![Record::Extent(Extent::Hole { offset, length })]);
        }
        let old = match files.old.as_ref().filter(|_| action == Action::Compare) {
            Some(old) => Some(old.read(range.clone()).await.with_context(|| reading(&files.path))?),
            None => None,
        };
        let new = files.new.read(range).await.with_context(|| reading(&files.path))?;
        ensure!(new.len() as u64 == length, "{}: it is shorter than its chunks", reading(&files.path));
        Ok(extents_of(offset, new, old.as_deref()).into_iter().map(Record::Extent).collect())
    }
}
