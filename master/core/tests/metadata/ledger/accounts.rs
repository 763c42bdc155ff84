//! Each byte is in exactly one account.

use super::*;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

#[test]
fn the_accounts_of_the_cluster_and_of_a_quota_name_each_byte() {
    let mut c = Cluster::new();
    c.limit("/q", None, Some(50 * MIB));
    for top in ["/q", "/other"] {
        c.write(&format!("{top}/kept"), 10_000);
        c.change(Mutation::Snapshot { path: top.into(), name: "s".into() });
        c.delete(&format!("{top}/kept"));
        c.change(Mutation::EmptyTrash { before_ns: u64::MAX });
    }
    c.wait(GRACE_MS);
    for top in ["/q", "/other"] {
        c.write(&format!("{top}/file"), 1);
        let open = c.write(&format!("{top}/tree/open"), 10);
        c.write(&format!("{top}/tree/closed"), 100);
        c.delete(&format!("{top}/tree"));
        c.report_open(open);
        let put = file_of(c.change(begin_put(&format!("{top}/put"), 0)));
        c.grow(put, 1000);
    }
    let of = |n: u64| Accounts {
        files: n,
        open_deleted: 10 * n,
        trash: 100 * n,
        unfinished_puts: 1000 * n,
        snapshots: 10_000 * n,
    };
    assert_eq!((c.accounts("/q"), c.accounts("")), (of(1), of(2)));
}

/// With a quota on the root, the sums that the ledger keeps must be those that are added up for the cluster.
#[test]
fn the_accounts_add_up_to_the_inodes_after_random_changes() {
    for seed in 0..6 {
        let mut c = Cluster::new();
        let mut rng = StdRng::seed_from_u64(seed);
        c.limit("/", Some(40), Some(50 * MIB));
        c.limit("/0", Some(6), Some(6000));
        let mut files = vec![FileId::ROOT];
        for step in 0..250 {
            let mut path =
                || (0..rng.random_range(1..4)).map(|_| format!("/{}", rng.random_range(0..3))).collect();
            let one: String = path();
            let other: String = path();
            let file = *files.choose(&mut rng).unwrap();
            let length = rng.random_range(10..3000);
            let mode = 0o644;
            let owner = Owner::default();
            let change = match rng.random_range(0..16) {
                0..3 => create(&one, false),
                3 => Mutation::BeginPut { path: one.into(), length: 0, chunk: false, near: String::new() },
                4 => {
                    let length = c.attr(file).map_or(0, |attr| attr.length);
                    Mutation::Publish {
                        file,
                        path: one.into(),
                        length,
                        mode,
                        owner,
                        mtime_ns: 1,
                        parents: true,
                    }
                }
                5 | 6 => Mutation::Truncate { file, length },
                7 | 8 => Mutation::Unlink { path: one.into(), recursive: true, only: ExpectedKind::Anything },
                9 => rename(&one, &other),
                10 => Mutation::Link { from: inode_path(file), to: other.into() },
                11 => Mutation::Undelete { path: one.into(), to: other.into() },
                12 => set_xattr(str::from_utf8(&inode_path(file)).unwrap(), "user.x", Some(length as usize)),
                13 | 14 => Mutation::KeepOrphans { files: files.sample(&mut rng, 5).copied().collect() },
                _ => {
                    c.wait(rng.random_range(0..3) * GRACE_MS);
                    Mutation::EmptyTrash { before_ns: if rng.random_bool(0.2) { u64::MAX } else { 0 } }
                }
            };
            if let MasterReply::AttrAndChunk { attr, .. } = c.d.mutate(change) {
                files.push(attr.file);
            }
            c.d.state.check();
            let bytes_of = |id| {
                let attributes = c.d.state.trees().xattrs(&inode_path(id)).unwrap_or_default();
                let attributes: usize = attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
                c.attr(id).map_or(0, |attr| attr.length) + attributes as u64
            };
            // Directories, which have no length, can have numbers above those of the files.
            let stored: u64 = (2..files.iter().max().unwrap().0 + 50).map(FileId).map(bytes_of).sum();
            for Accounts { unfinished_puts: unfinished, files, open_deleted: open, trash, .. } in
                [c.accounts("/"), c.accounts("")]
            {
                assert_eq!(unfinished + files + open + trash, stored, "seed {seed}, step {step}");
            }
        }
    }
}
