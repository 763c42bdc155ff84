//! The rules that a stream must keep. Its paths only lead down, and the masters follow no symlinks, so a valid
//! stream reaches nothing outside its directory.

use crate::error::{At, Result, refused, require};
use crate::record::{EXTENT_BYTES_MAX, Extent, Header, Record, shown};
use common::limits::{NAME_BYTES_MAX, PATH_BYTES_MAX, XATTR_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use common::wire::client_master::FileKind;
use common::wire::client_master::differences::{CHANGE_PATH_BYTES_MAX, Change, InodeChange, Step};
use common::wire::client_master::snapshots::UNCHECKED_SNAPSHOT;
use common::wire::objects::UPLOADS;
use common::wire::path::is_name;
use std::ops::Range;

const INVALID: &str = "the stream is invalid";

pub fn check_header(header: &Header) -> Result<()> {
    let name = &header.goal_name;
    require!(
        is_name(name) && name != UNCHECKED_SNAPSHOT,
        "{INVALID}: no snapshot can be named {}",
        shown(name)
    );
    Ok(())
}

/// Checks the records of one stream, in their order.
#[derive(Default)]
pub struct RecordCheck {
    is_in_goal: bool,
    has_top_directory: bool,
    /// The part of the last change's file in which extents may still come.
    unfilled: Option<Range<u64>>,
}

impl RecordCheck {
    /// Checks the next record, or with `None` the end.
    pub fn add(&mut self, record: Option<&Record>) -> Result<()> {
        require!(
            self.has_top_directory == record.is_none(),
            "{INVALID}: it does not end with its top directory"
        );
        match record {
            None => Ok(()),
            Some(Record::Extent(extent)) => self.add_extent(extent).at(|| INVALID),
            Some(Record::Change(change)) => {
                self.add_change(change).at(|| format!("{INVALID} at {}", shown(&change.path)))
            }
        }
    }

    fn add_change(&mut self, Change { path, step }: &Change) -> Result<()> {
        require!(!(self.is_in_goal && step.is_in_base()), "the change comes too late");
        self.is_in_goal = !step.is_in_base();
        self.unfilled = None;
        let is_directory = match step {
            Step::Inode(inode) => {
                check_inode(inode)?;
                self.unfilled = inode.has_new_data.then_some(0..inode.length);
                self.has_top_directory = path.is_empty() && inode.kind == FileKind::Directory;
                inode.kind == FileKind::Directory
            }
            Step::Link { existing } => check_path(existing, false).map(|()| false)?,
            Step::Remove { is_directory } => *is_directory,
            Step::MakeDirectory => true,
            Step::Shrink { .. } | Step::Detach { .. } | Step::Attach { .. } => false,
        };
        if self.has_top_directory { Ok(()) } else { check_path(path, is_directory) }
    }

    fn add_extent(&mut self, extent: &Extent) -> Result<()> {
        let unfilled =
            self.unfilled.as_mut().ok_or_else(|| refused("it has data that belongs to no file"))?;
        let Range { start, end } = extent.range();
        require!(
            unfilled.start <= start && end <= unfilled.end,
            "data is out of order, or beyond the end of its file"
        );
        let has_valid_length = match extent {
            Extent::Truncate { length } => *length <= unfilled.end,
            Extent::Shared { .. } => return Err(refused("it refers to data outside the stream")),
            Extent::Hole { .. } => start < end,
            Extent::Data { .. } | Extent::Zeros { .. } => (1..=EXTENT_BYTES_MAX).contains(&(end - start)),
        };
        require!(has_valid_length, "a piece of data is empty or too long");
        unfilled.start = end;
        Ok(())
    }
}

fn check_path(path: &[u8], is_directory: bool) -> Result<()> {
    let names = || path.rsplit(|byte| *byte == b'/');
    require!(path.len() <= CHANGE_PATH_BYTES_MAX, "a path is longer than 64 KiB");
    require!(names().all(is_name), "a path has a name that is not allowed");
    let mut directories = names().skip(usize::from(!is_directory));
    require!(directories.all(|name| name != UPLOADS.as_bytes()), "a path leads into unfinished uploads");
    Ok(())
}

fn check_inode(inode: &InodeChange) -> Result<()> {
    let is_file = inode.kind == FileKind::File;
    let xattrs = &inode.attributes.xattrs;
    require!(is_file || !inode.has_new_data, "only files have data");
    require!(inode.length <= i64::MAX as u64, "the file is too long");
    require!(inode.target.len() <= PATH_BYTES_MAX, "the target of the symlink is too long");
    let fit = xattrs.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() <= XATTR_BYTES_MAX
        && xattrs.iter().all(|(name, _)| (1..=NAME_BYTES_MAX).contains(&name.len()))
        && xattrs.iter().all(|(_, value)| value.len() <= XATTR_VALUE_BYTES_MAX);
    require!(fit, "the extended attributes exceed their limits");
    Ok(())
}
