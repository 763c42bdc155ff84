//! How much room a file is told that it has.

use super::*;

#[test]
fn a_file_that_fills_its_quota_has_few_chunks() {
    for (rules, counts) in [(RULES, 1..=16), (Feature::GrowingChunks.version() - 1, 100..=1000)] {
        let mut c = Cluster::at_rules(rules);
        c.limit("/q", None, Some(50 * MIB));
        let file = c.write("/q/f", 0);
        assert_eq!(c.grow(file, 48 * MIB), 48 * MIB);
        let count = c.attr(file).unwrap().count;
        assert!(counts.contains(&count), "{count} chunks in version {rules}");
    }
}

#[test]
fn many_new_files_together_are_promised_no_more_than_their_quota() {
    let mut c = Cluster::new();
    c.limit("/q", None, Some(50 * MIB));
    let files: Vec<FileId> = (0..64).map(|n| c.write(&format!("/q/{n}"), 0)).collect();
    assert!(files.iter().map(|file| c.attr(*file).unwrap().chunk_bytes).sum::<u64>() <= 50 * MIB);
}

#[test]
fn a_deleted_file_has_the_space_of_its_own_stores() {
    let mut c = Cluster::new();
    let file = c.write("/ssd/f", 0);
    c.delete("/ssd/f");
    c.crowd(SSD, 0);
    assert_eq!(c.d.state.contents().space_at(&inode_path(file)), c.d.state.contents().space_at(b"/ssd"));
}

#[test]
fn a_range_has_room_if_its_quota_and_its_stores_can_take_what_is_missing() {
    let mut c = Cluster::new();
    c.limit("/q", None, Some(50 * MIB));
    let [limited, fast, slow] = ["/q/f", "/ssd/f", "/f"].map(|path| c.write(path, 10 * MIB));
    let sparse = file_of(c.change(create("/ssd/sparse", false)));
    c.change(Mutation::Truncate { file: sparse, length: CAPACITY });
    c.crowd(SSD, 0);
    let free = c.free("/ssd");
    let refusal = |file, length, start, end| {
        c.d.state.ask(MasterRequest::RoomFor { file, length, start, end }).err().map(|refusal| refusal.code)
    };
    assert_eq!([50 * MIB, 50 * MIB + 1].map(|end| refusal(limited, 0, end - 1, end)), [None, OVER_QUOTA]);
    let end = 10 * MIB + free;
    let full = Some(Code::DiskFull);
    assert_eq!([end, end + 1].map(|end| refusal(fast, 0, 0, end)), [None, full]);
    assert_eq!(
        refusal(fast, 10 * MIB + 1, 0, end + 1),
        None,
        "the client has written more than it has reported"
    );
    assert_eq!(refusal(slow, 0, 0, end + 1), None, "its stores have space");
    assert_eq!([free, free + 1].map(|bytes| refusal(sparse, 0, 7, 7 + bytes)), [None, full]);
}

#[test]
fn the_trash_counts_as_room_for_a_range() {
    let mut c = Cluster::new();
    let file = c.write("/ssd/f", 0);
    c.write("/ssd/old", 10 * MIB);
    c.delete("/ssd/old");
    c.crowd(SSD, 0);
    let most = c.free("/ssd") + 10 * MIB;
    let has_room = |end| c.d.state.ask(MasterRequest::RoomFor { file, length: 0, start: 0, end }).is_ok();
    assert_eq!([most, most + 1].map(has_room), [true, false]);
}
