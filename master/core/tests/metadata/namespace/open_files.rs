//! A deleted file stays until each mount has had the time to claim it, in whatever way it was deleted.

use super::posix::{attr, link};
use crate::driver::{CAPACITY, Driver, code, create};
use common::limits::{ORPHAN_MS, ORPHAN_UNEXTENDED_FULL_MS, ORPHAN_UNEXTENDED_MS};
use common::wire::client_master::{ExpectedKind, Mutation, Policy};
use common::wire::path::inode_path;
use common::{Feature, FileId, StoreId};
use master_core::{Command, ExpiryCutoffs, ReclaimSearch, orphan_cutoff_ns, report_cutoff_ns};

const NS_PER_MS: u64 = 1_000_000;
const EMPTY_TRASH: Mutation = Mutation::EmptyTrash { before_ns: u64::MAX };

/// Why the masters want to get rid of deleted files.
#[derive(Clone, Copy, Debug)]
enum Pressure {
    EmptiedTrash,
    CrowdedStore,
}

/// A cluster with the file `/d/sub/f`, and a leader that has led for a long time.
struct Cluster {
    d: Driver,
    file: FileId,
}

impl Cluster {
    fn new(mut d: Driver) -> Cluster {
        d.ahead_ns = 2 * ORPHAN_MS * NS_PER_MS;
        d.servers(&["r1", "r2", "r3"], |_| 0);
        let file = attr(&d.mutate(create("/d/sub/f", true))).file;
        Cluster { d, file }
    }

    fn change(&mut self, change: Mutation) {
        assert_eq!(code(&self.d.mutate(change.clone())), None, "{change:?}");
    }

    fn delete(&mut self, path: &str) {
        self.change(Mutation::Unlink { path: path.into(), recursive: true, only: ExpectedKind::Anything });
    }

    fn rename_over_the_file(&mut self) {
        self.change(create("/new", false));
        self.change(Mutation::Rename { from: "/new".into(), to: "/d/sub/f".into(), replace: true });
    }

    fn switch_trash_off(&mut self) {
        let policy = Policy { trash: Some(false), ..Policy::default() };
        self.change(Mutation::SetPolicy { path: "/".into(), policy });
    }

    fn press(&mut self, pressure: Pressure) {
        match pressure {
            Pressure::EmptiedTrash => self.change(EMPTY_TRASH),
            Pressure::CrowdedStore => {
                drop(self.d.apply(Command::Usage {
                    stores: [1, 2].map(|n| (StoreId(n), CAPACITY, CAPACITY)).into(),
                }))
            }
        }
    }

    /// Does what a mount does for its open files.
    fn claim(&mut self) {
        let files = self.d.state.trees().orphans_among(&[self.file]);
        self.change(Mutation::KeepOrphans { files });
    }

    /// Lets time pass, and deletes all that the leader would while a writer waits for space. Returns whether
    /// the file is still there.
    fn survives(&mut self, ms: u64) -> bool {
        self.d.ahead_ns += ms * NS_PER_MS;
        let now_ns = self.d.state.clock_ns() + ms * NS_PER_MS;
        let claimed_ns = report_cutoff_ns(now_ns, u64::MAX);
        let trash_ns = self.d.state.namespace().trash_cutoff_ns(now_ns, claimed_ns);
        let before =
            ExpiryCutoffs { trash_ns, orphans_ns: orphan_cutoff_ns(now_ns, true), ..Default::default() };
        // A file can have to lose its claim, and then two entries of the trash.
        for _ in 0..3 {
            if let Some(reclaim) =
                ReclaimSearch::default().run_round(self.d.state.contents(), claimed_ns).reclaim
            {
                self.d.apply(Command::Reclaim(reclaim));
            }
            self.d.apply(Command::Expire { before, budget: 100 });
        }
        self.d.state = self.d.reread();
        self.d.state.lookup().stat(&inode_path(self.file)).is_ok()
    }
}

type Deletion = fn(&mut Cluster);

const DELETIONS: [(&str, Deletion); 8] = [
    ("unlinked", |c| c.delete("/d/sub/f")),
    ("in a deleted tree", |c| c.delete("/d")),
    ("replaced by a program", Cluster::rename_over_the_file),
    ("replaced by a command", |c| {
        c.change(create("/new", false));
        c.change(Mutation::Replace { from: "/new".into(), to: "/d/sub/f".into() });
    }),
    ("unlinked without the trash", |c| {
        c.switch_trash_off();
        c.delete("/d/sub/f");
    }),
    ("in a tree that was deleted without the trash", |c| {
        c.switch_trash_off();
        c.delete("/d");
    }),
    ("unlinked, with a name in old trash", |c| {
        leave_a_name_in_old_trash(c);
        c.delete("/d/sub/f");
    }),
    ("replaced, with a name in old trash", |c| {
        leave_a_name_in_old_trash(c);
        c.rename_over_the_file();
    }),
];

fn leave_a_name_in_old_trash(c: &mut Cluster) {
    c.change(create("/old/other", false));
    c.change(link("/d/sub/f", "/old/f"));
    c.delete("/old");
    c.d.ahead_ns += ORPHAN_MS * NS_PER_MS;
}

/// Each way to delete the file under each pressure, with a description.
fn cases() -> impl Iterator<Item = (String, Cluster)> {
    [Pressure::EmptiedTrash, Pressure::CrowdedStore].into_iter().flat_map(|pressure| {
        DELETIONS.map(|(how, delete)| {
            let mut c = Cluster::new(Driver::new());
            delete(&mut c);
            c.press(pressure);
            (format!("{how}, {pressure:?}"), c)
        })
    })
}

#[test]
fn a_deleted_file_stays_for_as_long_as_a_mount_claims_it() {
    for (case, mut c) in cases() {
        assert!(c.survives(ORPHAN_UNEXTENDED_FULL_MS - 1), "before the first claim: {case}");
        for _ in 0..3 {
            c.claim();
            assert!(c.survives(ORPHAN_MS / 2), "{case}");
        }
        assert!(!c.survives(ORPHAN_MS), "after the last claim: {case}");
    }
}

#[test]
fn a_deleted_file_that_no_mount_claims_goes_after_the_time_for_claims() {
    for (case, mut c) in cases() {
        assert!(!c.survives(ORPHAN_UNEXTENDED_FULL_MS + 1), "{case}");
    }
}

#[test]
fn a_claimed_file_of_a_restored_tree_stays_when_the_claim_ends() {
    let mut c = Cluster::new(Driver::new());
    c.delete("/d");
    c.claim();
    c.change(Mutation::Undelete { path: "/d".into(), to: "/d".into() });
    assert_eq!(c.d.state.trees().orphans_among(&[c.file]), []);
    c.press(Pressure::EmptiedTrash);
    assert!(c.survives(2 * ORPHAN_MS));
}

#[test]
fn a_new_leader_gives_mounts_more_time() {
    let now_ns = ORPHAN_MS * NS_PER_MS;
    let waited_ms = |led_ms| (now_ns - report_cutoff_ns(now_ns, led_ms)) / NS_PER_MS;
    assert_eq!(waited_ms(ORPHAN_UNEXTENDED_FULL_MS), ORPHAN_UNEXTENDED_MS);
    assert_eq!(waited_ms(ORPHAN_UNEXTENDED_FULL_MS + 1), ORPHAN_UNEXTENDED_FULL_MS);
}

#[test]
fn earlier_versions_empty_the_trash_at_once() {
    let mut c = Cluster::new(Driver::at_rules(Feature::TrashGrace.version() - 1));
    c.delete("/d");
    c.claim();
    c.press(Pressure::EmptiedTrash);
    assert!(!c.survives(1));
}
