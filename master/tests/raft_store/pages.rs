//! Tests of Raft snapshots in pages, with real files.

use crate::full_disk::SmallDisk;
use crate::{log_id, room_in};
use common::wire::client_master::{Mutation, Owner};
use common::{ClientId, RequestId};
use master::raft::image::{self, Images};
use master::raft::{Membership, Snapshot, SnapshotMeta};
use master_core::{Command, LogCommand, Metadata, RULES};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use tempfile::TempDir;

/// A master's state and its Raft snapshots, without Raft.
struct Master {
    home: TempDir,
    images: Arc<Images>,
    state: Metadata,
    entries: u64,
}

impl Master {
    fn new(rules: u16, files: u64) -> Master {
        Master::in_dir(TempDir::new().unwrap(), rules, files)
    }

    fn in_dir(home: TempDir, rules: u16, files: u64) -> Master {
        let (images, _) = Images::open(room_in(home.path())).unwrap();
        let mut master = Master { home, images, state: Metadata::new(), entries: 0 };
        master.apply(Command::Rules { number: rules });
        master.create(files);
        master
    }

    fn apply(&mut self, command: Command) {
        self.entries += 1;
        self.state.apply(&LogCommand { log_time_ns: self.entries, wall_ns: 1, salt: 1, command });
    }

    fn mutate(&mut self, mutation: Mutation) {
        let request = RequestId { client: ClientId(1), seq: self.entries };
        self.apply(Command::Mutate { request, lowest: self.entries, mutation });
    }

    fn create(&mut self, files: u64) {
        for _ in 0..files {
            let path = format!("/{}/{:06}", self.entries / 100, self.entries).into_bytes();
            self.mutate(Mutation::Mkdir { path, parents: true, mode: 0o755, owner: Owner::default() });
        }
    }

    /// Makes the state larger by this many MiB of extended attributes.
    fn grow(&mut self, mib: u64) {
        for _ in 0..mib * 32 {
            let path = format!("/large-{}", self.entries).into_bytes();
            let owner = Owner::default();
            let value = Some(vec![7; 32 << 10]);
            self.mutate(Mutation::Mkdir { path: path.clone(), parents: false, mode: 0o755, owner });
            self.mutate(Mutation::SetXattr { path, name: b"user.a".to_vec(), value, there: None });
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: Some(log_id(self.entries)), last_membership: Membership::default() }
    }

    fn write(&self) -> Snapshot {
        self.images.write(&self.meta(), &self.state).unwrap()
    }

    /// Starts again from the files, which must contain the present state.
    fn restart(&mut self) {
        let (images, content) = Images::open(room_in(self.home.path())).unwrap();
        let (meta, state) = content.unwrap();
        assert_eq!(meta.last_log_id, self.meta().last_log_id);
        assert!(encoded(&state) == encoded(&self.state), "the state differs after a restart");
        (self.images, self.state) = (images, state);
    }

    fn why_it_cannot_start(&self) -> String {
        Images::open(room_in(self.home.path())).err().expect("it must not start").to_string()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn earlier_files(&self) -> Vec<String> {
        let names = std::fs::read_dir(self.home.path()).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<_> = names.filter(|name| name.starts_with("pages-")).collect();
        names.sort();
        names
    }

    /// Inverts the byte in the middle of a file.
    fn damage(&self, name: &str) {
        let bytes = std::fs::read(self.path(name)).unwrap();
        let file = std::fs::File::options().write(true).open(self.path(name)).unwrap();
        file.write_all_at(&[!bytes[bytes.len() / 2]], bytes.len() as u64 / 2).unwrap();
    }

    /// A master whose Raft snapshot has most of its pages in `pages-1`.
    fn with_an_earlier_file() -> Master {
        let mut master = Master::new(RULES, 5000);
        master.write();
        master.create(10);
        master.write();
        assert_eq!(master.earlier_files(), ["pages-1"]);
        master
    }
}

fn encoded(state: &Metadata) -> Vec<Vec<u8>> {
    let mut parts = vec![];
    let Ok::<_, !>(()) = state.encode(|part| {
        parts.push(part);
        Ok(())
    });
    parts
}

#[test]
fn unchanged_pages_are_not_written_again_and_files_go_when_most_of_theirs_have_changed() {
    let mut master = Master::with_an_earlier_file();
    master.restart();
    master.create(10);
    let size = master.write().snapshot.size();
    assert!(size.new_pages * 10 < size.earlier_pages, "{size:?}");
    // This is how `--recover` reads the directory.
    let (_, read) = image::read(master.home.path()).unwrap().unwrap();
    assert!(encoded(&read) == encoded(&master.state));
    for entry in (1..4000).step_by(20) {
        let from = format!("/{}/{entry:06}", entry / 100).into_bytes();
        master.mutate(Mutation::Rename { to: [&from[..], b"x"].concat(), from, replace: false });
    }
    master.write();
    assert!(!master.path("pages-1").exists());
    master.restart();
}

#[test]
fn a_master_keeps_the_former_format_until_the_version_with_pages_is_in_effect() {
    let mut master = Master::new(13, 500);
    master.write();
    master.restart();
    assert!(std::fs::read(master.path("snapshot")).unwrap().starts_with(b"CRNSNAP2"));
    assert!(!master.images.needs_rewrite(&master.state));
    master.apply(Command::Rules { number: RULES });
    assert!(master.images.needs_rewrite(&master.state));
    master.write();
    assert!(std::fs::read(master.path("snapshot")).unwrap().starts_with(b"CRNSNAP3"));
    assert!(!master.images.needs_rewrite(&master.state));
    master.restart();
}

#[test]
fn a_master_does_not_start_with_a_damaged_shortened_or_missing_earlier_file() {
    let master = Master::with_an_earlier_file();
    master.damage("pages-1");
    assert!(master.why_it_cannot_start().contains("number 1 does not match its checksum"));
    std::fs::File::options().write(true).open(master.path("pages-1")).unwrap().set_len(1000).unwrap();
    assert!(master.why_it_cannot_start().contains("behind the end"));
    std::fs::remove_file(master.path("pages-1")).unwrap();
    let why = master.why_it_cannot_start();
    assert!(why.contains("pages-1 is missing") && why.contains("docs/replace.md"), "{why}");
}

#[test]
fn a_raft_snapshot_in_pages_with_a_changed_bit_or_without_its_end_is_refused() {
    let master = Master::new(RULES, 3);
    master.write();
    let good = std::fs::read(master.path("snapshot")).unwrap();
    for at in 0..good.len() {
        let mut changed = good.clone();
        changed[at] ^= 1 << (at % 8);
        for bytes in [&changed[..], &good[..at]] {
            std::fs::write(master.path("snapshot"), bytes).unwrap();
            assert!(image::read(master.home.path()).is_err(), "byte {at} of {}", good.len());
        }
    }
}

#[test]
fn a_raft_snapshot_with_any_byte_of_its_head_changed_is_refused() {
    for rules in [13, RULES] {
        let master = Master::new(rules, 3);
        master.write();
        let good = std::fs::read(master.path("snapshot")).unwrap();
        let file = std::fs::File::options().write(true).open(master.path("snapshot")).unwrap();
        for (at, byte) in (0..64).zip(good) {
            // The magic number has no checksum of its own, so it gets every value.
            for change in (1..=u8::MAX).filter(|change| at < 8 || change.is_power_of_two()) {
                file.write_all_at(&[byte ^ change], at).unwrap();
                assert!(master.why_it_cannot_start().contains("docs/replace.md"), "byte {at} ^ {change}");
            }
            file.write_all_at(&[byte], at).unwrap();
        }
    }
}

/// Eight zeros look like the record that ends the state.
#[test]
fn a_raft_snapshot_with_zeros_in_it_or_behind_it_is_neither_loaded_nor_sent() {
    for rules in [13, RULES] {
        let master = Master::new(rules, 3);
        let image = master.write().snapshot;
        let good = std::fs::read(master.path("snapshot")).unwrap();
        let file = std::fs::File::options().write(true).open(master.path("snapshot")).unwrap();
        for at in (8..=good.len()).filter(|at| !good[*at..].starts_with(&[0; 8])) {
            file.write_all_at(&good, 0).unwrap();
            file.write_all_at(&[0; 8], at as u64).unwrap();
            assert!(image::read(master.home.path()).is_err(), "loaded with zeros at {at}");
            assert!(
                !image.parts().is_ok_and(|mut parts| parts.all(|part| part.is_ok())),
                "sent with zeros at {at}"
            );
        }
    }
}

#[test]
fn a_master_with_a_full_disk_receives_a_raft_snapshot_in_its_reserve() {
    let Some(disk) = SmallDisk::mount(24) else { return };
    let receiver = Master::in_dir(TempDir::new_in(disk.path()).unwrap(), RULES, 0);
    receiver.write();
    disk.fill();
    let sender = Master::new(RULES, 10);
    let sent = sender.write();
    assert!(encoded(&receiver.images.install(&sent.meta, &sent.snapshot).unwrap()) == encoded(&sender.state));
}

#[test]
fn later_raft_snapshots_find_a_damaged_page_and_write_it_again() {
    let mut master = Master::with_an_earlier_file();
    master.damage("pages-1");
    for _ in 0..64 {
        master.create(1);
        master.write();
    }
    assert_eq!(master.images.damaged_count(), 1);
    master.restart();
}

#[test]
fn the_next_raft_snapshot_does_not_need_a_file_that_somebody_has_deleted() {
    for name in ["pages-1", "snapshot"] {
        let mut master = Master::with_an_earlier_file();
        std::fs::remove_file(master.path(name)).unwrap();
        master.create(1);
        master.write();
        assert_eq!(master.images.damaged_count(), 1, "{name}");
        master.restart();
    }
}

#[test]
fn on_a_full_disk_the_changed_pages_are_written_if_all_pages_do_not_fit() {
    let Some(disk) = SmallDisk::mount(96) else { return };
    let mut master = Master::in_dir(TempDir::new_in(disk.path()).unwrap(), RULES, 0);
    master.grow(19);
    master.write();
    // 36 MiB are reserved. The first file gets outdated pages, so the master tries to replace it.
    master.mutate(Mutation::SetXattr {
        path: b"/large-201".to_vec(),
        name: b"user.a".to_vec(),
        value: None,
        there: None,
    });
    master.grow(19);
    disk.fill();
    let size = master.write().snapshot.size();
    assert!(size.new_pages < 25 << 20 && size.total() > 37 << 20, "{size:?}");
    master.restart();
}

#[test]
fn a_raft_snapshot_that_cannot_be_sent_is_written_again_at_once() {
    let mut master = Master::with_an_earlier_file();
    master.damage("pages-1");
    assert!(master.images.current().unwrap().snapshot.parts().unwrap().any(|part| part.is_err()));
    assert!(master.images.needs_rewrite(&master.state));
    assert!(master.write().snapshot.parts().unwrap().all(|part| part.is_ok()));
    assert!(!master.images.needs_rewrite(&master.state));
    master.restart();
}

#[test]
fn a_raft_snapshot_is_sent_whole_although_its_files_are_deleted_meanwhile() {
    let mut sender = Master::with_an_earlier_file();
    sender.mutate(Mutation::Snapshot { path: b"/3".to_vec(), name: b"s".to_vec() });
    sender.create(500);
    let sent = sender.write();
    let sent_state = sender.state.clone();
    sender.images.write(&sender.meta(), &Master::new(RULES, 1).state).unwrap();
    assert!(sender.earlier_files().is_empty());

    let mut receiver = Master::with_an_earlier_file();
    let outdated_meta = receiver.meta();
    let outdated = receiver.state.clone();
    receiver.state = receiver.images.install(&sent.meta, &sent.snapshot).unwrap();
    receiver.entries = sender.entries;
    assert!(encoded(&receiver.state) == encoded(&sent_state));
    assert!(receiver.earlier_files().is_empty());
    // The receiver had begun a Raft snapshot of its own before.
    assert_eq!(receiver.images.write(&outdated_meta, &outdated).unwrap().meta, sent.meta);
    assert!(receiver.images.needs_rewrite(&receiver.state));
    receiver.write();
    receiver.restart();
}

#[test]
fn a_start_deletes_the_files_that_a_killed_master_has_left() {
    let mut master = Master::with_an_earlier_file();
    std::fs::hard_link(master.path("snapshot"), master.path("pages-2")).unwrap();
    std::fs::write(master.path("pages-0"), "outdated").unwrap();
    master.restart();
    assert_eq!(master.earlier_files(), ["pages-1"]);
    master.restart();
}
