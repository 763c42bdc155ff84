//! Turns the masters' list of differences into records, with the data of the files.

use crate::decisions::closing::Closings;
use crate::decisions::extents::{Action, FilePlan, Part, extents_of};
use crate::decisions::order::needed_from;
use crate::directory::Directory;
use crate::error::{At, Error, Result, require};
use crate::pipeline::{map_ahead, with_reminder};
use crate::record::{Extent, Header, Record, ResumePoint, shown};
use crate::stream::{Records, Stream};
use client::{Client, Code, SettledFile};
use common::wire::client_master::differences::{Change, Difference, Step, TreeVersion};
use common::wire::client_master::snapshots::{SnapshotChange, StreamPosition};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt, future};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How many files are looked up in advance.
pub(crate) const FILES_AHEAD: usize = 64;
/// How many changes and pieces of up to 1 MiB are read in advance.
const PIECES_AHEAD: usize = 32;
/// How long the hold of a sender lasts if that is killed.
const HOLD_MS: u32 = 30_000;
/// The number that stands for the present tree, as it does in the ids of files.
pub(crate) const LIVE: u64 = 0;

/// Keeps schedules and users from deleting the snapshots of a stream during `work`. That spares a failure, but
/// proves nothing: a hold can be refused, expire, or be passed by force.
pub async fn holding<T>(directory: &Directory, of: &Header, work: impl Future<Output = T>) -> T {
    let name = format!("send-{:04x}", rand::random::<u16>());
    // The masters record a missing right as an event. A client that is limited to a directory knows that it
    // holds no snapshots, and others learn it from the first refusal.
    let may_hold = AtomicBool::new(directory.client().directory() == b"/");
    let hold = async |ms| {
        if !may_hold.load(Ordering::Relaxed) {
            return;
        }
        for snapshot in [&of.base_name, &of.goal_name].into_iter().filter(|name| !name.is_empty()) {
            let change =
                SnapshotChange::Hold { snapshot: snapshot.clone(), hold: name.clone(), ms: Some(ms) };
            if let Err(error) = directory.manage(change).await {
                tracing::debug!(%error, "cannot hold a snapshot");
                may_hold.store(error.code() != Some(Code::NoRight), Ordering::Relaxed);
            }
        }
    };
    hold(HOLD_MS).await;
    let done = with_reminder(work, Duration::from_millis(HOLD_MS.into()) / 3, || hold(HOLD_MS)).await;
    hold(0).await;
    done
}

/// The stream from one snapshot of a directory to another one, without the data before a position.
pub async fn send(directory: &Directory, from: ResumePoint) -> Result<Stream<'static>> {
    let all = directory.snapshots().await?;
    let find = |identity| all.identified(identity).ok_or(Error::SnapshotDeleted);
    let base = from.base.map(find).transpose()?;
    let goal = find(from.goal)?;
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
    tracing::debug!(base = versions.base, goal = versions.goal, position = ?from.position, "sending");
    Ok(Stream { header, records: versions.records(directory, from.position) })
}

/// The numbers of two snapshots. `None` stands for an empty directory.
#[derive(Clone, Copy)]
pub(crate) struct Versions {
    pub base: Option<u64>,
    pub goal: Option<u64>,
}

type Planner = fn(&[Part], &[Part]) -> FilePlan;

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
        let base = if self.base == Some(LIVE) { TreeVersion::Live } else { self.base.into() };
        directory.differences(base, TreeVersion::from(self.goal))
    }

    /// The changes with which a transfer begins (`decisions::closing`). A trial from the present tree needs none.
    async fn closings(self, directory: Directory) -> Result<BoxStream<'static, Result<Difference>>> {
        if self.base.is_none_or(|base| base == LIVE) || self.goal.is_none() {
            return Ok(stream::empty().boxed());
        }
        let mut closings = Closings::default();
        let mut forth = self.differences(&directory);
        while let Some(difference) = forth.try_next().await? {
            closings.add(&difference);
        }

        let back = Versions { base: self.goal, goal: self.base }.differences(&directory);
        let found = back.try_filter_map(move |difference| {
            let file = difference.file;
            let closing = closings.of(difference);
            future::ok(closing.map(|change| Difference { change, file, is_open: false, destination: vec![] }))
        });
        Ok(found.boxed())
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
        self.records_by(FilePlan::new, directory, position)
    }

    /// The records for a receiver in the same directory.
    pub fn records_with_clones(self, directory: &Directory) -> Records<'static> {
        self.records_by(FilePlan::with_clones, directory, StreamPosition::default())
    }

    /// Passes an item on only when the snapshots have outlived its reads. A check at the end would not do: a
    /// receiver keeps what a broken stream has brought.
    pub fn confirmed<T: Send + 'static>(
        self,
        directory: &Directory,
        items: BoxStream<'static, Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        let directory = directory.clone();
        let batches = items.ready_chunks(PIECES_AHEAD).then(move |batch| {
            let directory = directory.clone();
            async move {
                let top = directory.site().directory;
                let confirm = |number: Option<u64>| {
                    directory.client().confirm_reads(top.in_snapshot(number.unwrap_or(LIVE)))
                };
                match tokio::try_join!(confirm(self.base), confirm(self.goal)) {
                    Ok(_) => Ok(stream::iter(batch)),
                    Err(error) if error.code() == Some(Code::NoSuchFileId) => Err(Error::SnapshotDeleted),
                    Err(error) => Err(error.into()),
                }
            }
        });
        batches.try_flatten().boxed()
    }

    fn records_by(
        self,
        planner: Planner,
        directory: &Directory,
        position: StreamPosition,
    ) -> Records<'static> {
        let client = directory.client().clone();
        let mut count = 0;
        let closings = stream::once(self.closings(directory.clone())).try_flatten();
        let all = closings.chain(self.differences(directory)).boxed();
        let files = map_ahead(all, FILES_AHEAD, move |difference| {
            count += 1;
            self.pieces(planner, client.clone(), difference, needed_from(position, count - 1))
        });
        let records = map_ahead(files.try_flatten().boxed(), PIECES_AHEAD, Piece::read);
        self.confirmed(directory, records)
            .map_ok(|records| stream::iter(records).map(Ok::<_, Error>))
            .try_flatten()
            .boxed()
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
        let opened = SettledFile::open(client, file.in_snapshot(goal)).await.at(|| reading(path))?;
        *length = opened.length();
        Ok(Some(opened))
    }

    /// A change, and the pieces of its file from an offset on.
    async fn pieces(
        self,
        planner: Planner,
        client: Client,
        mut difference: Difference,
        from: Option<u64>,
    ) -> Result<BoxStream<'static, Result<Piece>>> {
        let new = self.open(&client, &mut difference, from.is_some()).await?;
        let Difference { change, file, .. } = difference;

        let mut truncation = None;
        let mut ranges = None;
        if let (Step::Inode(inode), Some(new), Some(from)) = (&change.step, new, from)
            && inode.has_new_data
        {
            let path = change.path.clone();
            let mut old = None;
            if let Some(base) = self.base.filter(|_| !inode.is_new) {
                old = Some(SettledFile::open(&client, file.in_snapshot(base)).await.at(|| reading(&path))?);
            }
            let plan = planner(&old.as_ref().map_or(vec![], parts_of), &parts_of(&new));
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
        .map(|chunk| Part {
            range: chunk.start..chunk.start + chunk.length,
            handle: chunk.config.handle,
            can_be_shared: SettledFile::can_share(chunk),
        })
        .collect()
}

impl Piece {
    async fn read(self) -> Result<Vec<Record>> {
        let (files, range, action) = match self {
            Piece::Ready(record) => return Ok(vec![record]),
            Piece::Range(files, range, action) => (files, range, action),
        };

        let offset = range.start;
        let length = range.end - range.start;
        if action == Action::Hole {
            return Ok(vec![Record::Extent(Extent::Hole { offset, length })]);
        }
        if action == Action::Share {
            // This settles the chunk, and shows that it can be read.
            files.new.read(offset..offset + 1).await.at(|| reading(&files.path))?;
            return Ok(vec![Record::Extent(Extent::Shared { offset, length })]);
        }

        let old = match files.old.as_ref().filter(|_| action == Action::Compare) {
            Some(old) => Some(old.read(range.clone()).await.at(|| reading(&files.path))?),
            None => None,
        };
        let new = files.new.read(range).await.at(|| reading(&files.path))?;
        require!(new.len() as u64 == length, "{}: it is shorter than its chunks", reading(&files.path));
        Ok(extents_of(offset, new, old.as_deref()).into_iter().map(Record::Extent).collect())
    }
}
