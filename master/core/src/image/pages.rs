//! Pages: the blocks in which the large tables keep their rows. A Raft snapshot saves each page separately,
//! so that it can leave unchanged ones where they are, and a start can decode them on several threads.
//!
//! An encoded page is an ordinary `Part`. So the pages of a state, followed by its other parts, can also be
//! sent to another master and read by `Metadata::decode`.

use crate::state::parts::{DirectoryAndName, Part};
use crate::state::storage::chunks::record::Chunk;
use crate::state::storage::chunks::table::{ChunkTables, Coding};
use crate::tree::Tree;
use crate::tree::inode::{Inode, RareAttrs};
use crate::tree::names::{Dentry, NameRun};
use crate::tree::packed::PackedBlock;
use crate::tree::tables::PagedTables;
use crate::tree::tags::PackedTag;
use crate::tree::totals::Totals;
use common::Code;
use common::wire::{from_slice, to_vec};
use std::any::Any;
use std::sync::{Arc, Weak};

/// The first byte of an encoded `Part::Dentries`.
const DENTRIES_VARIANT: u8 = 2;
/// The memory that decoding a page of names may take. Such a page has a few kilobytes.
const NAME_PAGE_BYTES_MAX: usize = 1024 * 1024;

/// Some rows of a large table. They are shared with the state, and do not change while this exists.
#[derive(Clone, Debug)]
pub struct Page(Rows);

#[derive(Clone, Debug)]
enum Rows {
    Inodes(Arc<PackedBlock<Inode>>),
    Names(Arc<NameRun>),
    Totals(Arc<PackedBlock<Totals>>),
    Extras(Arc<PackedBlock<Arc<RareAttrs>>>),
    Tags(Arc<PackedBlock<PackedTag>>),
    DataTimes(Arc<PackedBlock<u32>>),
    Chunks(Arc<PackedBlock<Chunk>>),
    Codings(Arc<PackedBlock<Coding>>),
}

impl Page {
    /// The bytes of the page. They have no largest size, since a row has none.
    pub fn encode(&self) -> Vec<u8> {
        to_vec(&match &self.0 {
            Rows::Inodes(block) => Part::Inodes(block.rows().collect()),
            Rows::Names(run) => Part::Dentries(run.iter().map(dentry_row).collect()),
            Rows::Totals(block) => Part::Totals(block.rows().collect()),
            Rows::Extras(block) => Part::Extras(block.rows().collect()),
            Rows::Tags(block) => Part::Tags(block.rows().map(|(id, tag)| (id, tag.unpack())).collect()),
            Rows::DataTimes(block) => Part::DataTimes(block.rows().collect()),
            Rows::Chunks(block) => Part::Chunks(block.rows().collect()),
            Rows::Codings(block) => Part::Codings(block.rows().collect()),
        })
    }

    pub fn decode(bytes: &[u8]) -> Result<Page, Code> {
        if let Some(rows) = bytes.strip_prefix(&[DENTRIES_VARIANT]) {
            return decode_names(rows).map(|run| Page(Rows::Names(Arc::new(run)))).ok_or(Code::BadBody);
        }
        let rows = match from_slice(bytes)? {
            Part::Inodes(rows) => PackedBlock::of(rows).map(Rows::Inodes),
            Part::Totals(rows) => PackedBlock::of(rows).map(Rows::Totals),
            Part::Extras(rows) => PackedBlock::of(rows).map(Rows::Extras),
            Part::Tags(rows) => {
                let rows = rows.into_iter().map(|(id, tag)| (id, PackedTag::of(tag)));
                PackedBlock::of(rows.collect()).map(Rows::Tags)
            }
            Part::DataTimes(rows) => PackedBlock::of(rows).map(Rows::DataTimes),
            Part::Chunks(rows) => PackedBlock::of(rows).map(Rows::Chunks),
            Part::Codings(rows) => PackedBlock::of(rows).map(Rows::Codings),
            _ => None,
        };
        rows.map(Page).ok_or(Code::BadBody)
    }

    /// A weak reference to the rows.
    pub(super) fn downgrade(&self) -> Weak<dyn Any + Send + Sync> {
        match &self.0 {
            Rows::Inodes(rows) => Arc::downgrade(rows) as _,
            Rows::Names(rows) => Arc::downgrade(rows) as _,
            Rows::Totals(rows) => Arc::downgrade(rows) as _,
            Rows::Extras(rows) => Arc::downgrade(rows) as _,
            Rows::Tags(rows) => Arc::downgrade(rows) as _,
            Rows::DataTimes(rows) => Arc::downgrade(rows) as _,
            Rows::Chunks(rows) => Arc::downgrade(rows) as _,
            Rows::Codings(rows) => Arc::downgrade(rows) as _,
        }
    }

    /// Adds the page to its table. Returns `false` if it does not lie behind the pages that are there.
    pub(super) fn append_to(self, tree: &mut PagedTables, chunks: &mut ChunkTables) -> bool {
        match self.0 {
            Rows::Inodes(block) => tree.inodes.push_block(block),
            Rows::Names(run) => tree.dentries.push_run(run),
            Rows::Totals(block) => tree.totals.push_block(block),
            Rows::Extras(block) => tree.extras.push_block(block),
            Rows::Tags(block) => tree.tags.push_block(block),
            Rows::DataTimes(block) => tree.data_times.push_block(block),
            Rows::Chunks(block) => chunks.chunks.push_block(block),
            Rows::Codings(block) => chunks.codings.push_block(block),
        }
    }
}

/// Decodes the rows of a `Part::Dentries` without an allocation for each name. The threads of a start share
/// one heap, and would mostly wait for its lock.
fn decode_names(bytes: &[u8]) -> Option<NameRun> {
    let config = bincode::config::standard().with_limit::<NAME_PAGE_BYTES_MAX>();
    let (rows, len): (Vec<_>, _) = bincode::borrow_decode_from_slice(bytes, config).ok()?;
    let dentries = rows.into_iter().map(|((directory, name), child)| Dentry { directory, name, child });
    NameRun::of(dentries).filter(|_| len == bytes.len())
}

pub(super) fn dentry_row(dentry: Dentry) -> (DirectoryAndName, common::FileId) {
    ((dentry.directory, dentry.name.to_vec()), dentry.child)
}

pub(super) fn pages_of(tree: &Tree, chunks: &ChunkTables) -> impl Iterator<Item = Page> {
    let rows = (tree.inodes().blocks().cloned().map(Rows::Inodes))
        .chain(tree.dentries().runs().cloned().map(Rows::Names))
        .chain(tree.totals().blocks().cloned().map(Rows::Totals))
        .chain(tree.extras().blocks().cloned().map(Rows::Extras))
        .chain(tree.tags().blocks().cloned().map(Rows::Tags))
        .chain(tree.data_times().blocks().cloned().map(Rows::DataTimes))
        .chain(chunks.chunks.blocks().cloned().map(Rows::Chunks))
        .chain(chunks.codings.blocks().cloned().map(Rows::Codings));
    rows.map(Page)
}
