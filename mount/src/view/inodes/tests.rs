use super::*;
use crate::kernel::attr::{ATTR, dot_attr};
use fuser::INodeNo;

#[test]
fn a_view_stays_while_the_kernel_knows_the_file_or_has_it_open() {
    let inodes = KernelInodes::new(Journal::empty());
    let id = FileId(7);
    let length = || inodes.with_view(id, |view| view.length());

    inodes.add_handle(id, 5);
    inodes.count_lookup(id);
    assert_eq!(inodes.with_view_or_new(id, 9, |view| view.length()), Some(5));
    inodes.forget(id, 1);
    assert_eq!((length(), inodes.contains(id)), (Some(5), false));

    inodes.count_lookup(id);
    inodes.remove_handle(id, false);
    assert_eq!((length(), inodes.refresh_lock(id).is_some()), (Some(5), false));
    inodes.forget(id, 1);
    assert!(inodes.table().inodes.iter().next().is_none());
}

fn entry_name(directory: u64, name: &str) -> EntryName {
    EntryName { directory: FileId(directory), name: name.into() }
}

fn file(id: u64) -> FileAttr {
    FileAttr { kind: FileType::RegularFile, ..dot_attr(INodeNo(id)) }
}

#[test]
fn a_file_is_unnamed_from_the_loss_of_its_last_name_until_it_is_forgotten() {
    let known = KernelInodes::new(Journal::empty());
    for (name, id) in [("a", 7), ("b", 7), ("new", 8), ("other", 9)] {
        known.count_lookup(FileId(id));
        known.record_name(&entry_name(1, name), FileId(id), &file(id));
    }

    known.remove_name(&entry_name(1, "a"));
    known.rename(&entry_name(1, "new"), &entry_name(1, "other"), true);
    assert_eq!(known.unnamed_files(), []);
    assert_eq!(known.names_of(FileId(9)), [entry_name(1, "new")]);

    known.rename(&entry_name(1, "other"), &entry_name(1, "b"), false);
    known.count_lookup(FileId(10));
    known.record_name(&entry_name(1, "new"), FileId(10), &file(10));
    assert_eq!(known.unnamed_files(), [FileId(7), FileId(9)]);
    assert_eq!(known.named_files(FileId(0), 9), [FileId(8), FileId(10)]);
    assert_eq!(known.named_files(FileId(8), 9), [FileId(10)]);

    known.forget(FileId(7), 1);
    assert_eq!(known.unnamed_files().len(), 2);
    (7..=10).for_each(|id| known.forget(FileId(id), 1));
    let state = known.table();
    assert!(
        state.names.len() == 0
            && state.inodes.iter().next().is_none()
            && state.unnamed_files.is_empty()
            && state.named_files.above(FileId(0)).next().is_none()
    );
}

#[test]
fn a_directory_has_one_name() {
    let known = KernelInodes::new(Journal::empty());
    let id = FileId(7);
    known.count_lookup(id);
    known.record_name(&entry_name(1, "d"), id, &dot_attr(INodeNo(7)));
    known.record_name(&entry_name(2, "d"), id, &dot_attr(INodeNo(7)));
    assert_eq!(known.names_of(id), [entry_name(2, "d")]);
    known.remove_name(&entry_name(2, "d"));
    assert_eq!((known.names_of(id), known.unnamed_files()), (vec![], vec![]));
    assert!(known.last_attr(id).is_some());
}

#[test]
fn a_file_loses_the_bits_that_the_kernel_was_told_last() {
    let ids = KernelInodes::new(Journal::empty());
    let file = FileId(7);
    ids.count_lookup(file);
    assert_eq!(ids.mode_without_set_ids(file), None);
    ids.record_mode(file, 0o6755);
    assert_eq!((ids.mode_without_set_ids(file), ids.mode_without_set_ids(FileId(8))), (Some(0o755), None));
    ids.record_mode(file, 0o6745);
    assert_eq!(
        ids.mode_without_set_ids(file),
        Some(0o2745),
        "without group execute, the bit means mandatory locks"
    );
    ids.record_mode(file, 0o2745);
    assert_eq!(ids.mode_without_set_ids(file), None);
}

#[test]
fn a_file_that_was_looked_up_again_before_it_was_let_go_loses_its_bits() {
    let inodes = KernelInodes::new(Journal::empty());
    let attr = Attr { mode: 0o4755, ..ATTR };
    for _ in 0..2 {
        inodes.count_lookup(attr.file);
        inodes.record_permissions(&attr);
    }
    inodes.forget(attr.file, 1);
    assert_eq!(inodes.mode_without_set_ids(attr.file), Some(0o755));
    inodes.forget(attr.file, 1);
    assert_eq!((inodes.mode_without_set_ids(attr.file), inodes.set_id_files.into_inner()), (None, 0));
}

#[test]
fn only_inodes_with_lists_are_asked_for() {
    let inodes = KernelInodes::new(Journal::empty());
    let file = ATTR.file;
    let [access, default] = ACL_XATTRS;
    let lacks = |name| inodes.lacks_acl(file, name);

    inodes.count_lookup(file);
    assert!(lacks(access) && !lacks(b"user.a"));
    inodes.record_xattr(file, access);
    assert!(!lacks(access) && lacks(default));

    inodes.record_permissions(&Attr { device: 2, ..ATTR });
    assert!(lacks(access) && !lacks(default));
    inodes.record_permissions(&ATTR);
    assert!(lacks(default));
    inodes.record_permissions(&Attr { device: 2, kind: FileKind::BlockDevice, ..ATTR });
    assert!(lacks(default), "that is the number of a device");

    inodes.record_xattr(file, access);
    for other in (100..200).map(FileId) {
        inodes.count_lookup(other);
        inodes.record_xattr(other, access);
        inodes.forget(other, 1);
    }
    assert!(!lacks(access) && inodes.table().inodes.iter().count() == 1);
}

#[test]
fn the_next_worker_knows_what_the_kernel_was_told() {
    let journal = Journal::empty();
    let known = KernelInodes::new(journal.clone());
    let attr = Attr { mode: 0o4755, device: 1, ..ATTR };
    let id = attr.file;
    let deleted = FileId(1008);
    let forgotten = FileId(1009);

    for (name, id) in [("a", id), ("b", id), ("deleted", deleted), ("forgotten", forgotten)] {
        known.count_lookup(id);
        known.record_name(&entry_name(1, name), id, &file(id.0));
    }
    known.record_permissions(&attr);
    known.with_view_or_new(id, 5, |view| view.begin_fill(client::boot_time(), 0..5, 1));

    known.remove_name(&entry_name(1, "a"));
    known.remove_name(&entry_name(1, "deleted"));
    known.forget(forgotten, 1);

    let (journal, mut inherited) = journal.after_crash();
    let next = KernelInodes::new(journal);
    next.resume(&mut inherited, [(id, true)].into_iter());
    assert_eq!((next.names_of(id), next.unnamed_files()), (vec![entry_name(1, "b")], vec![deleted]));
    assert_eq!((next.mode_without_set_ids(id), next.lacks_acl(id, ACL_XATTRS[0])), (Some(0o755), false));
    assert_eq!(
        next.with_view(id, |view| (view.length(), view.has_pages(), view.is_open())),
        Some((5, true, true))
    );
    next.forget(id, 1);
    assert!(next.contains(id) && !next.contains(forgotten));
}

#[test]
fn names_of_any_length_keep_their_order_and_leave_nothing_in_the_journal() {
    let journal = Journal::empty();
    let known = KernelInodes::new(journal.clone());
    let place = |length: u64| entry_name(1, &"n".repeat(length as usize));
    let id = |length: u64| FileId(10 + length % 50);

    for length in 1..=250 {
        known.count_lookup(id(length));
        known.record_name(&place(length), id(length), &file(id(length).0));
    }
    known.count_lookup(FileId(5));
    known.record_name(&entry_name(2, "n"), FileId(5), &dot_attr(INodeNo(5)));
    known.record_mode(id(1), 0o4755);

    for first in 1..=50 {
        [first, first + 100].into_iter().for_each(|length| known.remove_name(&place(length)));
        assert_eq!(known.names_of(id(first)), [first + 50, first + 150, first + 200].map(place));
        known.forget(id(first), 5);
    }
    known.forget(FileId(5), 1);
    assert_eq!((journal.used_bytes(), known.table().names.len()), (0, 0));
}

#[test]
fn a_closed_file_takes_at_most_208_bytes_besides_its_packed_view() {
    // With this number of files, both hash tables have just doubled.
    const FILES: usize = 7 * 1024 + 1;
    let journal = Journal::empty();
    let known = KernelInodes::new(journal.clone());
    for id in (10..).take(FILES).map(FileId) {
        known.add_handle(id, 0);
        known.count_lookup(id);
        known.record_permissions(&Attr { file: id, ..ATTR });
        known.record_name(&entry_name(1, &format!("{:040}", id.0)), id, &file(id.0));
        known.remove_handle(id, false);
    }
    let table = known.table();
    assert!(table.inodes.iter().all(|inode| inode.rare.is_none()));
    let bytes = journal.used_bytes() + table.inodes.resident_bytes() + table.names.resident_bytes();
    assert!(bytes <= 208 * FILES, "{} bytes for each file", bytes / FILES);
}
