//! States with the largest rows. They are built directly, since the requests for them would take hours.

use super::{backup, *};
use crate::image::backup::BackupHeader;
use crate::state::namespace::trash::TrashRecord;
use crate::state::sharing::locks::{Claim, Holder, LockTables};
use crate::tree::Tree;
use crate::tree::inode::RareAttrs;
use crate::{Inode, Locks, PART_BYTES_MAX, ROOT};
use common::limits::{
    CHUNK_BYTES_MAX, CLAIM_RANGES_MAX, LINKS_MAX, NAME_BYTES_MAX, PATH_BYTES_MAX, XATTR_BYTES_MAX,
};
use common::wire::client_master::Policy;
use common::wire::objects::UPLOADS;
use common::wire::to_vec;
use common::{ChunkHandle, ClientId, ClusterId, FileId, LockRange, LockRanges, Lockable};
use std::sync::Arc;

/// The number of adjacent rows of each kind.
const ROWS: u64 = 64;

fn encoded(state: &Metadata) -> Vec<Vec<u8>> {
    let mut parts = vec![];
    let Ok::<_, !>(()) = state.encode(|part| {
        parts.push(part);
        Ok(())
    });
    parts
}

/// A file with this many chunks and holes, in turn.
fn file(state: &mut Metadata, parts: u64) -> Inode {
    let mut inode =
        Inode::file(0o644, 0, state.namespace_mut().file_policies_mut().intern(Policy::default()));
    for n in 0..parts {
        inode.push(
            if n % 2 == 0 { ChunkHandle(u64::MAX - 1 - n) } else { ChunkHandle::HOLE },
            CHUNK_BYTES_MAX,
        );
    }
    inode
}

fn add(state: &mut Metadata, parent: FileId, name: &[u8], inode: Inode) -> FileId {
    let id = state.namespace_mut().new_inode(inode);
    state.namespace_mut().tree_mut().link(parent, name.to_vec(), id, 0);
    id
}

/// Adds files of 2 TiB with all the names, attributes and locks that they can have, in the trash under long
/// paths.
fn add_largest_rows(state: &mut Metadata) {
    let large = file(state, 32_768);
    // Short names make the most attributes.
    let names = (0..XATTR_BYTES_MAX as u32 / 2).map(|n| (n as u16).to_be_bytes().to_vec());
    let extra = Arc::new(RareAttrs {
        atime_ns: Some(i64::MAX),
        links_by_dir: (0..LINKS_MAX).map(|n| (FileId(n.into()), 1)).collect(),
        xattrs: names.map(|name| (name, vec![])).collect(),
    });
    let mut ranges = LockRanges::default();
    for first in (0..CLAIM_RANGES_MAX as u64).map(|n| (1 << 60) + 2 * n) {
        ranges.lock(LockRange { first, last: first, exclusive: true });
    }
    let mut locks = LockTables::default();
    for n in 0..ROWS {
        let id = add(state, ROOT, format!("{n:0NAME_BYTES_MAX$}").as_bytes(), large.clone());
        state.namespace_mut().tree_mut().restore_extra(id, Some(extra.clone()));
        state
            .namespace_mut()
            .trash_mut()
            .put((n + 1, id), TrashRecord { path: vec![b'x'; PATH_BYTES_MAX], deleted_ns: 0 });
        locks.holders.insert(ClientId(n.into()), Holder { name: "m".repeat(NAME_BYTES_MAX), claim_count: 1 });
        let claim = Claim { ranges: ranges.clone(), is_widened: false };
        locks.claims.insert((Lockable { file: id, flock: false }, ClientId(n.into())), claim);
    }
    *state.sharing_mut().locks_mut() = Locks::restore(locks);
}

/// Adds an upload whose parts have the greatest length that S3 allows, 5 GiB.
fn add_upload(state: &mut Metadata) {
    let part = file(state, 80);
    let uploads = add(state, ROOT, UPLOADS.as_bytes(), Inode::directory(0o700, 0));
    let upload = add(state, uploads, b"upload", Inode::directory(0o700, 0));
    for n in 0..ROWS {
        add(state, upload, n.to_string().as_bytes(), part.clone());
    }
}

#[track_caller]
fn assert_same(read: &Metadata, state: &Metadata) {
    let same = |a: &Tree, b: &Tree| {
        a.inodes().iter().eq(b.inodes().iter()) && a.extras().iter().eq(b.extras().iter())
    };
    assert!(
        same(read.namespace().tree(), state.namespace().tree())
            && read.namespace().trash().entries() == state.namespace().trash().entries()
    );
    assert!(read.sharing().locks().tables().claims == state.sharing().locks().tables().claims);
    assert!(read.history().snapshots().keys().eq(state.history().snapshots().keys()));
    assert!(
        state
            .history()
            .snapshots()
            .iter()
            .all(|(n, snapshot)| same(&read.history().snapshots()[n].tree, &snapshot.tree))
    );
}

#[test]
#[ignore = "second tier: it encodes many megabytes"]
fn the_largest_rows_of_each_kind_are_decoded_side_by_side() {
    let mut state = Metadata::new();
    add_largest_rows(&mut state);
    add_upload(&mut state);
    for n in 0..ROWS {
        state.snapshot_ops().take_snapshot(b"/", format!("{n:0NAME_BYTES_MAX$}").as_bytes(), 0).unwrap();
    }
    // The snapshots are encoded as differences. The files' rows and attributes are there now.
    for id in (ROOT.0 + 1..=ROOT.0 + ROWS).map(FileId) {
        state.namespace_mut().tree_mut().change(id, |inode| inode.mtime_ns += 1);
        state.namespace_mut().tree_mut().restore_extra(id, None);
    }
    let parts = encoded(&state);
    let longest = parts.iter().map(Vec::len).max().unwrap();
    assert!(longest < 2 << 20, "earlier builds cannot decode a part of {longest} bytes");
    assert_same(&Metadata::decode(parts.iter()).unwrap(), &state);
}

#[test]
#[ignore = "second tier: it encodes many megabytes"]
fn a_row_that_is_longer_than_a_message_is_encoded_in_fragments() {
    let mut state = Metadata::new();
    let huge = file(&mut state, 2_000_000);
    assert!(common::wire::encoded_len(&huge) > PART_BYTES_MAX);
    add(&mut state, ROOT, b"huge", huge);
    let parts = encoded(&state);
    assert!(parts.iter().all(|part| part.len() <= PART_BYTES_MAX));
    assert_same(&Metadata::decode(parts.iter()).unwrap(), &state);
    // The head, the version and the root come before the fragments.
    let first = &parts[..4];
    let others = &parts[parts.len() - 1..];
    assert_eq!(Metadata::decode(first.iter()).err(), Some(Code::BadBody));
    assert_eq!(Metadata::decode(first.iter().chain(others)).err(), Some(Code::BadBody));
}

/// Earlier builds put 64 rows of any size into a part.
#[test]
#[ignore = "second tier: it encodes many megabytes"]
fn a_long_part_of_an_earlier_build_is_read_from_a_backup_and_sent_in_fragments() {
    let mut state = Metadata::new();
    let link = Inode::symlink(&vec![b'x'; 1100 * 1024], 0);
    let large = file(&mut state, 1_100_000);
    let mut rows = vec![];
    let mut parts = encoded(&state);
    for inode in std::iter::repeat_n(link, ROWS as usize - 1).chain([large]) {
        rows.push((state.namespace_mut().new_inode(inode.clone()), inode));
    }
    let long = to_vec(&Part::Inodes(rows));
    assert!(long.len() > 64 << 20);

    let sent = parts.iter().cloned().chain(bounded_parts(long.clone()));
    assert_same(
        &Metadata::decode(sent.inspect(|part| assert!(part.len() <= PART_BYTES_MAX))).unwrap(),
        &state,
    );

    parts.push(long);
    let description = BackupHeader {
        cluster: ClusterId(1),
        taken_ns: 0,
        term: 1,
        log_index: 1,
        masters: vec![],
        build: "0".into(),
    };
    let mut bytes = backup::MAGIC.to_vec();
    let mut chain = 0;
    for record in [to_vec(&description)].iter().chain(&parts).chain(&[vec![]]) {
        chain = backup::chained_crc(chain, record);
        bytes.extend_from_slice(&[(record.len() as u32).to_le_bytes(), chain.to_le_bytes()].concat());
        bytes.extend_from_slice(record);
    }
    let mut rest = &bytes[..];
    let (_, read) = backup::decode(&mut |len| Ok(rest.split_off(..len).unwrap().to_vec())).unwrap();
    assert_same(&read, &state);
}
