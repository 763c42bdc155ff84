use super::*;
use common::Serial;

fn at(ms: u64) -> Time {
    Time(0) + Span::from_ms(10_000 + ms)
}

fn found(length: u64, age: Age) -> Measured {
    Measured { length, times: (1, 1), rights: (0o644, 0, 0), age }
}

fn version(length: u64) -> Option<Version> {
    Some(Version { times: (1, 1), length, serial: Serial(length) })
}

fn actions(view: &mut FileView, mut refresh: KernelRefresh) -> Vec<Action> {
    std::iter::from_fn(|| view.advance(at(1), &mut refresh)).collect()
}

/// A program opens or locks the file, and has measured this length within a millisecond from this time on.
fn catch_up(view: &mut FileView, ms: u64, length: u64) -> Vec<Action> {
    let found = found(length, Age::Fresh(at(ms)));
    assert!(view.learn(at(ms + 1), at(ms), &found));
    actions(view, KernelRefresh::of_version(found, version(length)))
}

/// A file that a program has opened for writing, and has read.
fn read_file(length: u64) -> FileView {
    let mut view = FileView::new(length);
    view.add_handle();
    assert_eq!(catch_up(&mut view, 0, length), []);
    view.add_writer();
    view.begin_fill(at(0), 0..4096, 7);
    view
}

#[test]
fn a_length_is_replaced_only_by_one_that_was_measured_later() {
    let mut view = read_file(100);
    for age in [Age::Unknown, Age::Recent(at(50)), Age::Fresh(at(0))] {
        assert_eq!(view.answer(at(60), &found(0, age)), Answer { length: 100, may_keep: false }, "{age:?}");
        assert!(!view.learn(at(60), at(50), &found(0, age)), "{age:?}");
    }
    assert!(
        view.learn(at(60), at(0), &found(0, Age::Fresh(at(0)))),
        "the known length is new enough for this call"
    );
    assert_eq!(view.answer(at(60), &found(7, Age::Fresh(at(50)))), Answer { length: 7, may_keep: true });
}

#[test]
fn pages_are_dropped_before_the_length_grows() {
    let mut view = read_file(100);
    let longer = found(150, Age::Fresh(at(10)));
    assert_eq!(view.answer(at(11), &longer), Answer { length: 100, may_keep: false }, "a lookup cannot wait");
    let wanted = [Action::DropPages, Action::ReadByte(149), Action::StoreByte(149)];
    assert_eq!(actions(&mut view, KernelRefresh::of_length()), wanted);
    assert_eq!(view.answer(at(12), &longer), Answer { length: 150, may_keep: true });
}

#[test]
fn an_unchanged_file_costs_no_notification() {
    let mut view = read_file(100);
    view.answer(at(5), &found(100, Age::Recent(at(4))));
    assert_eq!(catch_up(&mut view, 10, 100), []);
}

#[test]
fn attributes_that_the_kernel_may_have_kept_are_dropped() {
    let mut view = read_file(100);
    view.answer(at(5), &Measured { times: (0, 0), ..found(100, Age::Fresh(at(4))) });
    view.answer(at(7), &found(100, Age::Fresh(at(6))));
    assert_eq!(catch_up(&mut view, 10, 100), [Action::DropAttributes]);
    assert_eq!(catch_up(&mut view, 20, 100), []);
}

#[test]
fn the_first_open_stores_a_length_that_the_kernel_may_have_ignored() {
    let mut view = FileView::new(0);
    assert_eq!(view.answer(at(1), &found(6, Age::Fresh(at(0)))), Answer { length: 6, may_keep: true });
    view.add_handle();
    assert_eq!(catch_up(&mut view, 10, 6), [Action::ReadByte(5), Action::StoreByte(5)]);
}

#[test]
fn no_byte_is_stored_that_a_program_here_may_have_written() {
    let mut view = read_file(100);
    view.begin_write(200, WritePath::Buffered);
    assert_eq!(catch_up(&mut view, 10, 200), [Action::DropPages]);
}

#[test]
fn no_byte_is_stored_after_a_truncation() {
    let mut view = read_file(100);
    let mut refresh = KernelRefresh::of_length();
    view.answer(at(11), &found(150, Age::Fresh(at(10))));
    assert_eq!(view.advance(at(1), &mut refresh), Some(Action::DropPages));
    assert_eq!(view.advance(at(1), &mut refresh), Some(Action::ReadByte(149)));
    view.truncated(at(13), at(12), 20);
    assert_eq!(view.advance(at(1), &mut refresh), None);
    assert_eq!(view.answer(at(14), &found(150, Age::Fresh(at(10)))).length, 20);
}

#[test]
fn a_direct_write_drops_the_page_at_the_old_end() {
    let mut view = read_file(100);
    view.begin_write(9000, WritePath::Direct);
    assert_eq!(view.written(at(9), 50, WritePath::Direct), None, "the kernel drops what it overwrites");
    let stale = view.written(at(10), 9000, WritePath::Direct).unwrap();
    assert_eq!(stale.range, 100..9000);
    assert_eq!(view.answer(at(11), &found(9000, Age::Fresh(at(10)))).length, 100, "the page is still there");
    view.dropped(&stale);
    view.end_write(Some(9000));
    assert_eq!(view.answer(at(13), &found(9000, Age::Fresh(at(12)))).length, 9000);
    assert_eq!(view.written(at(14), 9100, WritePath::Direct), None, "nobody has read since");
}

#[test]
fn a_check_of_permissions_gets_new_rights_before_a_new_length() {
    let mut view = read_file(100);
    view.answer(at(5), &found(100, Age::Fresh(at(4))));
    let secret = Measured { rights: (0, 0, 0), ..found(150, Age::Fresh(at(10))) };
    assert!(view.learn(at(11), at(10), &secret));
    assert_eq!(view.needs_refresh(&secret), Invalidation::IfLengthIsWanted);
    assert_eq!(view.answer(at(11), &secret), Answer { length: 100, may_keep: false });
    assert!(view.learn(at(12), at(10), &secret));
    assert_eq!(view.needs_refresh(&secret), Invalidation::Needed);
}

#[test]
fn rights_that_follow_a_notification_do_not_count_as_delivered() {
    let mut view = read_file(100);
    view.answer(at(5), &found(100, Age::Fresh(at(4))));
    let secret = |length, ms| Measured { rights: (0, 0, 0), ..found(length, Age::Fresh(at(ms))) };
    assert!(view.learn(at(11), at(10), &secret(150, 10)));
    let mut refresh = KernelRefresh::of_length();
    while view.advance(at(12), &mut refresh).is_some() {}
    assert_eq!(view.answer(at(13), &secret(150, 10)).length, 150);
    assert!(view.learn(at(21), at(20), &secret(200, 20)));
    assert_eq!(view.needs_refresh(&secret(200, 20)), Invalidation::IfLengthIsWanted);
}

#[test]
fn stat_shows_a_truncation_by_others_while_a_program_appends() {
    let mut view = read_file(100);
    view.begin_write(110, WritePath::Direct);
    view.written(at(11), 110, WritePath::Direct);
    view.end_write(Some(110));
    assert_eq!(view.answer(at(12), &found(10, Age::Fresh(at(10)))), Answer { length: 10, may_keep: false });
}

#[test]
fn pages_that_are_written_back_during_a_direct_write_get_its_bytes() {
    let mut view = read_file(8);
    assert!(view.begin_overwrite(8..12, Some("past".into())).is_none());
    let first = view.begin_overwrite(1..5, Some("abcd".into())).unwrap();
    let second = view.begin_overwrite(4..6, Some("XY".into())).unwrap();
    assert_eq!(&*view.written_back(0, b"........"), b".abcXY..");
    assert_eq!(&*view.written_back(2, b"."), b"b");
    view.end_overwrite(&second);
    assert_eq!(&*view.written_back(4, b"...."), b"d...");
    view.end_overwrite(&first);
    assert_eq!(&*view.written_back(0, b"........"), b"........");
}

#[test]
fn pages_that_are_written_back_while_a_hole_is_punched_get_its_zeros() {
    let mut view = FileView::new(8);
    view.begin_overwrite(6..1 << 40, None).unwrap();
    assert_eq!(&*view.written_back(4, b"...."), b"..\0\0");
}

#[test]
fn a_direct_write_drops_pages_only_if_some_were_read() {
    let mut view = FileView::new(8);
    let mut write = view.begin_overwrite(0..4, Some("abcd".into())).unwrap();
    assert!(!view.has_pages_from(0) && view.must_drop_for(&mut write).is_none());
    view.begin_fill(at(0), 0..4096, 7);
    assert!(view.has_pages_from(0) && !view.has_pages_from(8));
    assert_eq!([view.must_drop_for(&mut write), view.must_drop_for(&mut write)], [Some(0..4), None]);
    let mut next = view.begin_overwrite(4..8, Some("efgh".into())).unwrap();
    assert_eq!(view.must_drop_for(&mut next), Some(4..8), "only the range of the first write was dropped");
}

#[test]
fn a_buffered_write_has_its_pages_dropped_only_if_a_read_can_have_overtaken_it() {
    const WRITER: u32 = 7;
    const READER: u32 = 8;
    let mut view = FileView::new(10_000);
    let write = |view: &mut FileView| {
        let Overtaken { mut write, must_repeat } = view.check_buffered(8190, b"abcd", WRITER)?;
        assert_eq!(&*view.written_back(8192, b"...."), b"cd..");
        view.end_overwrite(&write);
        Some((view.must_drop_for(&mut write)?, must_repeat))
    };

    view.add_handle();
    view.begin_fill(at(0), 8192..12_288, READER);
    view.add_writer();
    view.begin_fill(at(0), 0..4096, READER);
    view.begin_fill(at(0), 8192..12_288, WRITER);
    assert_eq!(write(&mut view), None, "the reads came before the writer, are elsewhere, or are its own");

    view.begin_fill(at(0), 8192..12_288, READER);
    assert_eq!(write(&mut view), Some((8192..8194, false)));
    assert_eq!(write(&mut view), None, "the page is gone, so the write keeps a new one locked");

    view.begin_fill(at(0), 4096..8192, READER);
    view.written_back(4096, &[0; 4096]);
    assert_eq!(write(&mut view), Some((8190..8192, true)));

    view.begin_fill(at(0), 4096..8192, READER);
    (0..1000).for_each(|_| view.begin_fill(at(0), 0..4096, WRITER));
    assert_eq!(write(&mut view), Some((8190..8192, false)), "many other reads do not hide one");
    (0..1000).for_each(|page| view.begin_fill(at(0), page % 2 * 12_288..page % 2 * 12_288 + 4096, READER));
    assert_eq!(write(&mut view), None, "nor do reads on both sides count");

    view.begin_fill(at(0), 8192..12_288, READER);
    view.truncated(Time(3), Time(2), 100);
    assert_eq!(write(&mut view), None, "a truncation drops the page, too");
}
