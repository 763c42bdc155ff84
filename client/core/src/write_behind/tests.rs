use super::changes::new_attr;
use super::*;
use common::wire::client_master::Owner;
use common::wire::delegation::BATCH_CHANGES_MAX;

const ROOT: FileId = FileId(1);
const OWNER: Owner = Owner { uid: 5, gid: 6 };

fn at(ms: u64) -> Time {
    Time(0) + Span::from_ms(ms)
}

fn place(directory: FileId, name: &str) -> Place {
    Place { directory, name: name.into() }
}

fn directory(inode: u64) -> Attr {
    Attr { kind: FileKind::Directory, links: 2, ..new_attr(FileId(inode), 0o755, Owner::default(), 10, 0) }
}

/// A mount with the delegation of a directory that has one file, and with reserved inodes from 100 on.
fn mount() -> WriteBehind {
    let mut mount = WriteBehind::default();
    mount.renewed(at(0));
    let old = new_attr(FileId(7), 0o644, OWNER, 10, 0);
    let root = Attr { count: 1, ..directory(1) };
    assert!(mount.begin_request(ROOT, at(0)));
    mount.add_directory(root, Policy::default(), vec![(b"old".to_vec(), old)], at(0));
    mount.add_numbers(FileId(100), 50);
    mount
}

fn file(mount: &mut WriteBehind, name: &str, number: u64, now: Time) -> FileId {
    file_in(mount, ROOT, name, number, now)
}

fn file_in(mount: &mut WriteBehind, directory: FileId, name: &str, number: u64, now: Time) -> FileId {
    let reserved = ReservedFile { file: FileId(number), chunk_bytes: 1 << 20 };
    match mount.make_file(place(directory, name), reserved, (0o644, OWNER), now, 20) {
        Local::Done(attr) => attr.file,
        other => panic!("{name}: {other:?}"),
    }
}

fn done<T: std::fmt::Debug>(outcome: Local<T>) -> T {
    match outcome {
        Local::Done(done) => done,
        other => panic!("{other:?}"),
    }
}

#[test]
fn listed_attributes_are_not_used_after_a_change_at_the_masters() {
    for change in [WriteBehind::forget_attr, WriteBehind::linked, |mount: &mut WriteBehind, file| {
        _ = mount.opens_to_write(file)
    }] {
        let mut mount = mount();
        let old = FileId(7);
        assert_eq!(mount.listed_attr(old).map(|attr| attr.file), Some(old));
        change(&mut mount, old);
        assert_eq!(mount.listed_attr(old), None);
    }
}

#[test]
fn a_delegation_does_not_vouch_for_what_was_asked_before_it() {
    let mut mount = mount();
    let new = done(mount.make(place(ROOT, "d"), NewNode::Directory, (0o644, OWNER), at(5), 5)).file;
    assert!(mount.holds_since(FileId(7), at(4), at(6)) && mount.holds_since(new, at(5), at(6)));
    assert!(!mount.holds_since(new, at(4), at(6)));
}

#[test]
fn names_are_answered_here_as_the_masters_would() {
    let mut mount = mount();
    assert_eq!(mount.look_up(ROOT, b"new", at(1)), Found::Absent);
    assert_eq!(mount.look_up(ROOT, b"old", at(1)), Found::Inode(FileId(7)), "others may write to it");
    assert_eq!(mount.look_up(FileId(3), b"a", at(1)), Found::Unknown);

    let made = done(mount.make(place(ROOT, "d"), NewNode::Directory, (0o644, OWNER), at(1), 5));
    assert_eq!((made.file, made.links, made.ctime_ns), (FileId(100), 2, 10), "time does not go back");
    assert_eq!(mount.look_up(ROOT, b"d", at(1)), Found::Attr(made.clone()));
    let parent = mount.attr(ROOT, at(1)).unwrap();
    assert_eq!((parent.count, parent.links), (2, 3));

    let again = mount.make(place(ROOT, "d"), NewNode::Directory, (0o644, OWNER), at(1), 30);
    assert_eq!(again, Local::Refused(Code::Exists));
    done(mount.make(place(made.file, "x"), NewNode::File, (0o644, OWNER), at(1), 30));
    assert_eq!(mount.unlink(place(ROOT, "d"), true, at(1), 30), Local::Refused(Code::NotEmpty));
    assert_eq!(mount.unlink(place(ROOT, "d"), false, at(1), 30), Local::Refused(Code::IsADirectory));
    assert_eq!(mount.unlink(place(ROOT, "none"), false, at(1), 30), Local::Refused(Code::NotFound));

    done(mount.unlink(place(made.file, "x"), false, at(1), 30));
    done(mount.unlink(place(ROOT, "d"), true, at(1), 30));
    assert_eq!(mount.look_up(ROOT, b"d", at(1)), Found::Absent);
    assert_eq!(mount.attr(ROOT, at(1)).unwrap().links, 2);
}

#[test]
fn the_masters_judge_names_that_are_not_allowed() {
    let mut mount = mount();
    let long = "x".repeat(256);
    for name in [".snapshot", ".", "..", "", "a/b", "a\0", &long] {
        assert_eq!(mount.look_up(ROOT, name.as_bytes(), at(0)), Found::Unknown, "{name}");
        assert_eq!(
            mount.make(place(ROOT, name), NewNode::Directory, (0o644, OWNER), at(0), 5),
            Local::NotHere,
            "{name}"
        );
        assert_eq!(
            mount.rename(place(ROOT, "old"), place(ROOT, name), true, at(0), 5),
            Local::NotHere,
            "{name}"
        );
    }

    for target in ["", "a\0", &"x".repeat(4097)] {
        let node = NewNode::Symlink { target: target.into() };
        assert_eq!(mount.make(place(ROOT, "link"), node, (0o644, OWNER), at(0), 5), Local::NotHere);
    }

    mount.linked(FileId(7));
    assert_eq!(mount.unlink(place(ROOT, "old"), false, at(0), 5), Local::NotHere, "it has two names");
}

#[test]
fn changes_are_sent_in_order_and_a_file_only_with_its_bytes() {
    let mut mount = mount();
    done(mount.make(place(ROOT, "first"), NewNode::Directory, (0o644, OWNER), at(0), 30));
    let new = file(&mut mount, "a", 500, at(0));
    done(mount.make(place(ROOT, "last"), NewNode::Directory, (0o644, OWNER), at(0), 30));
    mount.written(new, 9, 77);

    assert_eq!(mount.next_batch(false, at(10)), None, "more may follow");
    assert!(mount.closes_later(new));
    let (number, changes) = mount.next_batch(false, at(25)).unwrap();
    assert_eq!((number, changes.len()), (1, 1), "the file's bytes are being sent");
    assert_eq!(mount.next_batch(false, at(30)).unwrap().1, changes, "the same until it is answered");
    assert!(mount.answered().is_empty() && mount.is_sent(1) && !mount.is_sent(2));

    mount.durable(new, 9);
    let (number, changes) = mount.next_batch(true, at(30)).unwrap();
    assert_eq!((number, changes.len()), (2, 2));
    assert!(
        matches!(&changes[0].kind, ChangeKind::Name { length: 9, mtime_ns: 77, ctime_ns: 77, .. }),
        "{changes:?}"
    );

    assert_eq!(mount.answered(), [Named { file: new, is_open: false, is_sealed: false }]);
    assert!(mount.is_sent(mount.last_change()) && !mount.is_pending(ROOT) && !mount.is_uncreated(new));
    assert_eq!(mount.attr(new, at(31)).unwrap().length, 9);
}

#[test]
fn an_open_file_does_not_hold_up_the_others_for_long() {
    let mut mount = mount();
    let open = file(&mut mount, "open", 500, at(0));
    assert_eq!(mount.next_batch(false, at(50)), None);
    assert!(matches!(
        mount.next_batch(false, at(100)).unwrap().1[0].kind,
        ChangeKind::Name { length: 0, .. }
    ));
    assert!(!mount.closes_later(open), "the masters may know the file by now");
    assert_eq!(mount.answered(), [Named { file: open, is_open: true, is_sealed: false }]);
    assert_eq!(mount.attr(open, at(101)), None, "it grows");

    // A closed one gets its name only with its bytes, whoever waits: the next change may replace another file
    // by it.
    let stuck = file(&mut mount, "stuck", 501, at(200));
    assert!(mount.closes_later(stuck));
    assert_eq!(mount.next_batch(true, at(9000)), None);
    mount.durable(stuck, 5);
    assert!(mount.next_batch(true, at(9000)).is_some());
    assert_eq!(mount.answered(), [Named { file: stuck, is_open: false, is_sealed: false }]);
}

#[test]
fn attributes_of_a_new_file_are_sent_with_its_name() {
    let mut mount = mount();
    let new = file(&mut mount, "a", 500, at(0));
    assert!(mount.closes_later(new));

    let keep = AttrChange { mode: None, uid: None, gid: None, atime: SetTime::Keep, mtime: SetTime::Keep };
    let change = AttrChange { mode: Some(0o100600), mtime: SetTime::At(3), ..keep };
    let attr = done(mount.set_attr(new, change, None, at(0), 40));
    assert_eq!((attr.mode, attr.mtime_ns, attr.ctime_ns), (0o600, 3, 40));

    mount.durable(new, 0);
    let changes = mount.next_batch(true, at(1)).unwrap().1;
    assert!(
        matches!(
            changes[..],
            [Change { kind: ChangeKind::Name { mode: 0o600, mtime_ns: 3, ctime_ns: 40, .. }, .. }]
        ),
        "{changes:?}"
    );

    done(mount.set_attr(new, AttrChange { uid: Some(1), ..keep }, None, at(1), 50));
    mount.answered();
    let changes = mount.next_batch(true, at(1)).unwrap().1;
    assert!(matches!(changes[..], [Change { kind: ChangeKind::SetAttr { uid: Some(1), .. }, .. }]));

    assert_eq!(mount.set_attr(FileId(7), keep, None, at(1), 50), Local::NotHere, "others may write to it");
    let known = new_attr(FileId(7), 0o644, OWNER, 10, 0);
    done(mount.set_attr(FileId(7), keep, Some(known), at(1), 50));
}

#[test]
fn a_write_waits_for_a_delayed_time_unless_that_is_sent_with_the_name() {
    let mut mount = mount();
    let old = FileId(7);
    let touch = AttrChange { mtime: SetTime::At(5), ..AttrChange::default() };
    assert!(!mount.must_send_before_write(old, 1));
    done(mount.set_attr(old, touch, Some(new_attr(old, 0o644, OWNER, 10, 0)), at(1), 50));
    assert!(mount.must_send_before_write(old, 1));
    let new = file(&mut mount, "new", 200, at(1));
    done(mount.set_attr(new, touch, None, at(1), 60));
    assert!(!mount.must_send_before_write(new, UNSENT_BYTES_MAX));
    assert!(mount.must_send_before_write(new, UNSENT_BYTES_MAX + 1));
}

#[test]
fn a_recalled_directory_is_returned_after_its_changes() {
    let mut mount = mount();
    let sub = done(mount.make(place(ROOT, "sub"), NewNode::Directory, (0o644, OWNER), at(0), 30)).file;
    let recalls = DirectoryRecalls { directories: vec![ROOT], all: false };
    mount.recalled(&recalls, at(1));

    assert!(mount.has_to_return() && mount.to_return().is_empty(), "its last change is not sent");
    assert_eq!(mount.look_up(ROOT, b"sub", at(1)), Found::Unknown);
    assert_eq!(mount.unlink(place(ROOT, "sub"), true, at(1), 30), Local::NotHere);
    assert_eq!(mount.look_up(sub, b"a", at(1)), Found::Absent, "the other directory stays");

    mount.next_batch(true, at(2)).unwrap();
    mount.answered();
    assert_eq!(mount.to_return(), [ROOT]);
    mount.returned(&[ROOT]);
    assert!(!mount.has_to_return() && mount.attr(ROOT, at(2)).is_none());

    mount.recalled(&recalls, at(1500));
    assert_eq!(
        mount.to_return(),
        [sub, ROOT],
        "nobody has used the first for a while, and the other is not here"
    );
}

#[test]
fn without_news_of_the_masters_nothing_is_answered_here() {
    let mut mount = mount();
    assert!(mount.is_valid(at(1999)) && !mount.is_valid(at(2000)));
    assert_eq!(mount.look_up(ROOT, b"new", at(2000)), Found::Unknown);
    assert_eq!(mount.make(place(ROOT, "d"), NewNode::Directory, (0o644, OWNER), at(2000), 5), Local::NotHere);
    mount.renewed(at(1800));
    assert_eq!(mount.look_up(ROOT, b"new", at(2000)), Found::Absent);
    assert!(!mount.lose(), "no change is lost");
    let mut mount = self::mount();
    done(mount.make(place(ROOT, "d"), NewNode::Directory, (0o644, OWNER), at(0), 5));
    assert!(mount.lose() && !mount.is_valid(at(1)));
}

#[test]
fn renames_follow_the_rules_of_posix() {
    let mut mount = mount();
    let a = done(mount.make(place(ROOT, "a"), NewNode::Directory, (0o644, OWNER), at(0), 30)).file;
    let b = done(mount.make(place(ROOT, "b"), NewNode::Directory, (0o644, OWNER), at(0), 30)).file;
    let new = file(&mut mount, "f", 500, at(0));
    let mut rename = |from: Place, to: Place, replace| match mount.rename(from, to, replace, at(1), 31) {
        Local::Done((attr, replaced)) => Ok((attr.file, replaced)),
        Local::Refused(code) => Err(Some(code)),
        Local::NotHere => Err(None),
    };

    assert_eq!(rename(place(ROOT, "f"), place(a, "f"), true), Ok((new, None)));
    assert_eq!(rename(place(a, "f"), place(ROOT, "old"), false), Err(Some(Code::Exists)));
    assert_eq!(rename(place(a, "f"), place(ROOT, "old"), true), Ok((new, Some(FileId(7)))));
    assert_eq!(rename(place(ROOT, "old"), place(ROOT, "a"), true), Err(Some(Code::IsADirectory)));
    assert_eq!(rename(place(ROOT, "a"), place(ROOT, "old"), true), Err(Some(Code::NotADirectory)));
    assert_eq!(rename(place(ROOT, "a"), place(b, "a"), true), Err(None), "the masters check the tree");
    assert_eq!(rename(place(ROOT, "a"), place(ROOT, "b"), true), Ok((a, Some(b))));

    assert_eq!(mount.look_up(ROOT, b"a", at(1)), Found::Absent);
    assert_eq!(mount.attr(ROOT, at(1)).unwrap().links, 3);
}

#[test]
fn programs_wait_while_changes_are_too_old_or_too_many() {
    let mut mount = mount();
    assert!(!mount.is_full(at(9000)));
    done(mount.make(place(ROOT, "d"), NewNode::Directory, (0o644, OWNER), at(0), 5));
    assert!(!mount.is_full(at(1000)) && mount.is_full(at(1001)));
}

#[test]
fn a_directory_is_returned_after_new_attributes_of_its_files() {
    let mut mount = mount();
    let keep =
        AttrChange { mode: Some(0o600), uid: None, gid: None, atime: SetTime::Keep, mtime: SetTime::Keep };
    done(mount.set_attr(FileId(7), keep, Some(new_attr(FileId(7), 0o644, OWNER, 10, 0)), at(1), 50));
    mount.recalled(&DirectoryRecalls { directories: vec![ROOT], all: false }, at(1));
    assert!(mount.to_return().is_empty());
    mount.next_batch(true, at(1)).unwrap();
    mount.answered();
    assert_eq!(mount.to_return(), [ROOT]);
}

#[test]
fn a_directory_that_is_recalled_while_it_is_requested_is_returned() {
    let mut mount = mount();
    let other = FileId(8);
    let lost = FileId(9);
    let recalls = DirectoryRecalls { directories: vec![other, lost], all: false };

    assert!(mount.begin_request(other, at(0)) && !mount.begin_request(other, at(0)));
    assert!(mount.begin_request(lost, at(0)));
    mount.recalled(&recalls, at(1));
    assert!(mount.to_return().is_empty(), "the masters may still delegate them");

    mount.add_directory(directory(8), Policy::default(), vec![], at(2));
    assert!(!mount.holds(other, at(2)));
    mount.end_request(lost);
    assert_eq!(mount.to_return(), [other, lost], "the masters may have delegated both");
    assert!(!mount.begin_request(other, at(2)) && !mount.begin_request(lost, at(2)));

    mount.returned(&[other, lost]);
    assert!(mount.begin_request(other, at(2)));

    mount.lose();
    mount.renewed(at(2));
    mount.add_directory(directory(8), Policy::default(), vec![], at(2));
    assert!(!mount.holds(other, at(2)), "it was delegated before everything was lost");
}

#[test]
fn a_removed_directory_is_not_requested_again_before_the_masters_know() {
    let mut mount = mount();
    let gone = done(mount.make(place(ROOT, "d"), NewNode::Directory, (0o644, OWNER), at(0), 5)).file;
    done(mount.unlink(place(ROOT, "d"), true, at(0), 5));
    assert!(!mount.begin_request(gone, at(0)), "a program that still works in it would create names there");
    mount.next_batch(true, at(0)).unwrap();
    mount.answered();
    assert!(mount.begin_request(gone, at(0)));
}

#[test]
fn a_file_that_is_opened_again_while_its_bytes_are_sent_gets_its_name_after_all_bytes() {
    let mut mount = mount();
    let new = file(&mut mount, "a", 500, at(0));
    assert!(mount.closes_later(new));
    assert!(mount.opens_to_write(new));
    assert_eq!(mount.next_batch(true, at(1)), None, "the closed bytes are not there yet");
    assert!(mount.closes_later(new));
    mount.durable(new, 5);
    assert_eq!(mount.next_batch(true, at(3)), None, "those of the second close are not there yet");
    mount.durable(new, 9);
    let changes = mount.next_batch(true, at(4)).unwrap().1;
    assert!(matches!(changes[..], [Change { kind: ChangeKind::Name { length: 9, .. }, .. }]), "{changes:?}");
}

#[test]
fn a_close_that_ends_late_does_not_shorten_a_file() {
    let mut mount = mount();
    let new = file(&mut mount, "a", 500, at(0));
    assert!(mount.closes_later(new) && mount.opens_to_write(new) && mount.closes_later(new));
    mount.durable(new, 9);
    mount.durable(new, 5);
    let changes = mount.next_batch(true, at(4)).unwrap().1;
    assert!(matches!(changes[..], [Change { kind: ChangeKind::Name { length: 9, .. }, .. }]), "{changes:?}");
}

#[test]
fn a_directory_is_listed_here_if_its_names_and_attributes_are_known() {
    let mut mount = mount();
    let new = file(&mut mount, "new", 500, at(0));
    let names = |listed: Option<Page<Attr>>| {
        listed
            .map(|(entries, more)| (entries.into_iter().map(|(_, attr)| attr.file).collect::<Vec<_>>(), more))
    };
    assert_eq!(names(mount.list(ROOT, b"", 1, false, at(1))), Some((vec![new], true)));
    assert_eq!(names(mount.list(ROOT, b"new", 9, false, at(1))), Some((vec![FileId(7)], false)));
    assert_eq!(names(mount.list(ROOT, b"", 1, true, at(1))), Some((vec![new], true)));
    assert_eq!(mount.list(ROOT, b"", 2, true, at(1)), None, "another client may have changed the old file");
    mount.forget_name(ROOT, b"old");
    assert_eq!(mount.list(ROOT, b"", 2, false, at(1)), None, "the masters change this name");
    assert_eq!(mount.list(ROOT, b"", 1, false, at(2000)), None, "the delegation is not renewed");
}

#[test]
fn small_directories_in_delegated_ones_can_be_requested_early() {
    let mut mount = mount();
    let entry = |number, count| {
        let attr = Attr { count, ..directory(number) };
        (number.to_string().into_bytes(), attr)
    };
    let entries = vec![entry(11, 0), entry(12, 257), entry(13, 256), entry(14, 3)];
    assert!(mount.begin_request(FileId(10), at(0)));
    mount.add_directory(directory(10), Policy::default(), entries, at(0));
    assert_eq!(mount.directories_below(&[FileId(10)]), [11, 13, 14].map(FileId));
}

#[test]
fn a_directory_that_is_renamed_while_it_is_requested_keeps_the_time_of_that() {
    let mut mount = mount();
    assert!(mount.begin_request(FileId(10), at(0)));
    let entry = (b"a".to_vec(), directory(11));
    mount.add_directory(directory(10), Policy::default(), vec![entry], at(0));
    assert!(mount.begin_request(FileId(11), at(0)));
    let from = place(FileId(10), "a");
    let to = place(FileId(10), "b");
    done(mount.rename(from, to, true, at(0), 5000));
    mount.add_directory(directory(11), Policy::default(), vec![], at(0));
    assert_eq!(mount.attr(FileId(11), at(0)).unwrap().ctime_ns, 5000);
}

#[test]
fn a_file_that_is_removed_before_it_is_closed_holds_up_no_later_change() {
    let mut mount = mount();
    let new = file(&mut mount, "a", 500, at(0));
    done(mount.unlink(place(ROOT, "a"), false, at(0), 5));
    assert!(mount.closes_later(new));
    // The stores may refuse its bytes, so `durable` is never called.
    assert_eq!(mount.next_batch(true, at(1)).map(|(_, changes)| changes.len()), Some(2));
}

#[test]
fn a_removed_file_still_awaits_its_bytes_if_its_name_was_left_to_the_masters() {
    let mut mount = mount();
    let kept = file(&mut mount, "kept", 200, at(1));
    let removed = file(&mut mount, "removed", 201, at(1));
    for file in [kept, removed] {
        assert!(mount.closes_later(file) && mount.awaits_bytes(file));
    }
    mount.forget_name(ROOT, b"kept");
    done(mount.unlink(place(ROOT, "removed"), false, at(2), 30));
    assert!(!mount.knows(kept) && mount.awaits_bytes(kept));
    assert!(!mount.awaits_bytes(removed));
}

#[test]
#[ignore = "second tier: it takes long"]
fn the_largest_directory_is_returned_even_while_a_program_fills_it() {
    let mut mount = mount();
    let small = done(mount.make(place(ROOT, "small"), NewNode::Directory, (0o644, OWNER), at(1), 5)).file;
    let large = done(mount.make(place(ROOT, "large"), NewNode::Directory, (0o644, OWNER), at(1), 5)).file;
    for n in 0..=400_000 {
        file_in(&mut mount, large, &n.to_string(), 1000 + n, at(1));
        // Programs wait while the queue is full.
        while (n % 4000 == 0 || mount.is_full(at(1))) && mount.next_batch(true, at(1)).is_some() {
            mount.answered();
        }
    }
    mount.trim(at(2));
    assert_eq!(mount.to_return(), [large]);
    assert!(!mount.holds(large, at(2)) && mount.holds(small, at(2)) && mount.holds(ROOT, at(2)));
}

/// The masters create the file with the group of its directory. Its new group must not miss the mode that is
/// meant for it, nor the old group get it.
#[test]
fn a_new_file_gets_a_chosen_group_together_with_its_mode() {
    let mut mount = mount();
    let owner = Owner { uid: 5, gid: 50 };
    let team = done(mount.make(place(ROOT, "team"), NewNode::Directory, (0o2775, owner), at(0), 30)).file;
    let [new, slow] = [200, 201].map(|n| file_in(&mut mount, team, &n.to_string(), n, at(0)));
    let keep = AttrChange { mode: None, uid: None, gid: None, atime: SetTime::Keep, mtime: SetTime::Keep };
    done(mount.set_attr(new, AttrChange { gid: Some(60), ..keep }, None, at(0), 40));
    done(mount.set_attr(new, AttrChange { mode: Some(0o660), ..keep }, None, at(0), 50));
    mount.written(new, 9, 70);
    assert_eq!(
        mount.attr(new, at(0)).map(|attr| (attr.mode, attr.gid, attr.ctime_ns)),
        Some((0o660, 60, 70))
    );

    // The bytes of the other file take long.
    assert!(mount.closes_later(slow));
    let (_, changes) = mount.next_batch(true, at(1)).unwrap();
    let ChangeKind::Name { file, mode, .. } = changes.last().unwrap().kind else { panic!("{changes:?}") };
    assert_eq!((file, mode), (new, 0o644));
    mount.answered();
    mount.durable(slow, 0);
    let (_, changes) = mount.next_batch(true, at(1)).unwrap();
    let kind = ChangeKind::SetAttr {
        inode: new,
        mode: Some(0o660),
        uid: None,
        gid: Some(60),
        atime: SetTime::Keep,
        mtime: SetTime::Keep,
    };
    assert_eq!(changes[1..], [Change { time_ns: 70, kind }]);
}

/// Programs replace files this way: after a crash, the old or the new content must be there.
#[test]
fn a_replaced_file_gets_its_name_with_its_bytes_or_together_with_its_successor() {
    let mut mount = mount();
    let old = file(&mut mount, "a", 500, at(0));
    assert!(mount.closes_later(old));
    let new = file(&mut mount, "a.tmp", 501, at(0));
    assert!(mount.closes_later(new));
    done(mount.rename(place(ROOT, "a.tmp"), place(ROOT, "a"), true, at(0), 30));

    assert_eq!(mount.next_batch(true, at(1)), None, "no store has bytes of either");
    assert_eq!(mount.failed(old, true), AfterFailure::Nothing, "nobody can read it any more");
    assert_eq!(mount.next_batch(true, at(1)), None, "the file would be there without its bytes");
    mount.durable(new, 9);
    assert_eq!(mount.next_batch(true, at(1)).map(|(_, changes)| changes.len()), Some(3));
    assert!(mount.answered().iter().all(|named| !named.is_open));
}

#[test]
fn a_removed_file_does_not_wait_for_its_removal_when_its_bytes_are_there() {
    let mut mount = mount();
    let removed = file(&mut mount, "a", 500, at(0));
    assert!(mount.closes_later(removed));
    let stuck = file(&mut mount, "b", 501, at(0));
    assert!(mount.closes_later(stuck));
    done(mount.unlink(place(ROOT, "a"), false, at(0), 30));
    assert_eq!(mount.next_batch(true, at(1)), None);
    mount.durable(removed, 3);
    let changes = mount.next_batch(true, at(1)).unwrap().1;
    assert!(matches!(changes[..], [Change { kind: ChangeKind::Name { length: 3, .. }, .. }]), "{changes:?}");
}

#[test]
#[cfg(debug_assertions)]
fn a_name_without_its_bytes_is_not_sent_apart_from_its_removal() {
    for fault in [Some(common::Mutant::RemovedNameAlone), None] {
        common::mutant::switch::set(fault);
        let mut mount = mount();
        for (name, id) in [("removed", 500), ("stuck", 501)] {
            let new = file(&mut mount, name, id, at(0));
            assert!(mount.closes_later(new));
        }
        done(mount.unlink(place(ROOT, "removed"), false, at(0), 30));
        assert_eq!(mount.next_batch(true, at(1)).is_none(), fault.is_none(), "{fault:?}");
    }
}

#[test]
fn refused_bytes_of_a_file_that_is_removed_much_later_hold_up_nothing() {
    let mut mount = mount();
    mount.add_numbers(FileId(1000), 1000);
    let removed = file(&mut mount, "a", 500, at(0));
    assert!(mount.closes_later(removed));
    for n in 0..BATCH_CHANGES_MAX {
        done(mount.make(place(ROOT, &n.to_string()), NewNode::Directory, (0o644, OWNER), at(0), 30));
    }
    done(mount.unlink(place(ROOT, "a"), false, at(0), 30));
    assert_eq!(mount.next_batch(true, at(1)), None, "its bytes are under way");
    assert_eq!(mount.failed(removed, true), AfterFailure::Nothing);
    assert!(mount.next_batch(true, at(1)).is_some());
}

#[test]
fn the_bytes_of_a_closed_file_are_sent_until_a_store_refuses_them() {
    let mut mount = mount();
    let new = file(&mut mount, "a", 500, at(0));
    assert!(mount.closes_later(new));
    assert_eq!(mount.failed(new, false), AfterFailure::SendAgain);
    assert_eq!(mount.next_batch(true, at(900_000)), None);
    assert_eq!(mount.failed(new, true), AfterFailure::Lost);
}

/// The masters do not count its requests any more, and may give all its directories to others.
#[test]
fn a_mount_that_returns_a_directory_very_late_answers_nothing_meanwhile() {
    let mut mount = mount();
    let stuck = file(&mut mount, "a", 500, at(0));
    assert!(mount.closes_later(stuck));
    for s in 0..600 {
        mount.renewed(at(s * 1000));
        mount.recalled(&DirectoryRecalls { directories: vec![ROOT], all: false }, at(s * 1000 + 500));
        assert!(mount.is_valid(at(s * 1000)) || s > 550, "{s}");
    }
    assert!(!mount.is_valid(at(599_000)));
    mount.durable(stuck, 0);
    mount.next_batch(true, at(599_000)).unwrap();
    mount.answered();
    mount.returned(&[ROOT]);
    mount.renewed(at(599_000));
    assert!(mount.is_valid(at(599_000)));
}

#[test]
fn only_a_change_that_takes_access_away_closes_a_directory() {
    let closes = |old_mode, owner, mode, uid, gid| {
        let mut mount = mount();
        let made = done(mount.make(place(ROOT, "d"), NewNode::Directory, (old_mode, owner), at(1), 5));
        mount.closes_directory(made.file, &AttrChange { mode, uid, gid, ..AttrChange::default() }, None)
    };
    assert!(closes(0o755, OWNER, Some(0o700), None, None) && closes(0o777, OWNER, Some(0o1777), None, None));
    assert!(closes(0o700, OWNER, None, Some(9), None) && closes(0o750, OWNER, None, None, Some(9)));
    assert!(!closes(0o700, Owner::default(), Some(0o755), Some(9), Some(9)), "as `tar` does");
    assert!(!closes(0o750, OWNER, Some(0o750), Some(OWNER.uid), Some(OWNER.gid)));
}
