//! Hard links are no way around a quota.

use super::posix::{attr, link, mkdir, unlink};
use crate::driver::{Driver, code, create};
use common::wire::client_master::{ExpectedKind, MasterReply, Mutation, Quota};
use common::wire::path::inode_path;
use common::{Code, FileId, Refusal};
use master_core::RULES;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

const FULL: Option<Code> = Some(Code::QuotaExceeded);

/// `/spool` has no quota. `/ann` and `/bob` have one of 100 bytes each.
fn world(rules: u16) -> Driver {
    let mut d = Driver::at_rules(rules);
    for path in ["/spool", "/ann", "/bob"] {
        d.mutate(mkdir(path));
    }
    limit(&mut d, "/ann", 100);
    limit(&mut d, "/bob", 100);
    d
}

fn limit(d: &mut Driver, path: &str, bytes: u64) {
    done(d, Mutation::SetQuota { path: path.into(), quota: Quota { entries: None, bytes: Some(bytes) } });
}

#[track_caller]
fn done(d: &mut Driver, mutation: Mutation) {
    assert_eq!(code(&d.mutate(mutation)), None);
}

fn file(d: &mut Driver, path: &str, length: u64) -> FileId {
    let file = attr(&d.mutate(create(path, false))).file;
    done(d, Mutation::AddHole { file, index: 0, length });
    file
}

fn rename(from: &str, to: &str) -> Mutation {
    Mutation::Rename { from: from.into(), to: to.into(), replace: true }
}

fn remove_tree(path: &str) -> Mutation {
    Mutation::Unlink { path: path.into(), recursive: true, only: ExpectedKind::Anything }
}

fn undelete(path: &str, to: &str) -> Mutation {
    Mutation::Undelete { path: path.into(), to: to.into() }
}

fn bytes(d: &Driver, path: &str) -> u64 {
    d.reread().trees().usage_of(path.as_bytes()).unwrap().bytes
}

#[test]
fn a_file_counts_from_its_first_name_under_a_quota() {
    let mut d = world(RULES);
    let first = file(&mut d, "/spool/1", 60);
    file(&mut d, "/spool/2", 60);
    done(&mut d, link("/spool/1", "/ann/1"));
    assert_eq!((bytes(&d, "/ann"), bytes(&d, "/")), (60, 120));
    assert_eq!(code(&d.mutate(link("/spool/2", "/ann/2"))), FULL);
    assert_eq!(code(&d.mutate(Mutation::AddHole { file: first, index: 1, length: 60 })), FULL);
    limit(&mut d, "/ann", 10);
    done(&mut d, link("/ann/1", "/ann/again"));
    done(&mut d, rename("/ann/1", "/spool/back"));
    assert_eq!(bytes(&d, "/ann"), 60);
    done(&mut d, unlink("/ann/again"));
    assert_eq!(bytes(&d, "/ann"), 0);

    let mut old = world(9);
    file(&mut old, "/spool/big", 300);
    done(&mut old, link("/spool/big", "/ann/big"));
    assert_eq!(bytes(&old, "/ann"), 0, "earlier versions keep their effect");
}

#[test]
fn no_change_brings_a_name_of_a_large_file_under_a_quota() {
    let mut d = world(RULES);
    let big = file(&mut d, "/spool/big", 300);
    file(&mut d, "/ann/small", 1);
    for path in ["/spool/tree", "/spool/tree/deep", "/spool/gone"] {
        done(&mut d, mkdir(path));
    }
    for path in ["/spool/second", "/spool/tree/deep/f", "/spool/gone/f", "/spool/deleted"] {
        done(&mut d, link("/spool/big", path));
    }
    done(&mut d, remove_tree("/spool/gone"));
    done(&mut d, unlink("/spool/deleted"));
    let unnamed = Mutation::CreateUnnamed { like: "/spool".into(), chunk: false, near: String::new() };
    let unnamed = attr(&d.mutate(unnamed)).file;
    done(&mut d, Mutation::AddHole { file: unnamed, index: 0, length: 300 });
    for change in [
        link("/spool/big", "/ann/x"),
        rename("/spool/second", "/ann/x"),
        rename("/spool/tree", "/ann/x"),
        Mutation::Exchange { a: "/spool/tree".into(), b: "/ann/small".into() },
        undelete("/spool/gone", "/ann/x"),
        undelete("/spool/deleted", "/ann/x"),
        Mutation::Link { from: inode_path(unnamed), to: "/ann/x".into() },
    ] {
        assert_eq!(code(&d.mutate(change.clone())), FULL, "{change:?}");
        assert_eq!((bytes(&d, "/ann"), d.state.lookup().attr(big).links), (1, 4), "{change:?}");
    }
}

#[test]
fn a_replaced_name_frees_nothing_if_its_file_has_another_one() {
    let mut d = world(RULES);
    file(&mut d, "/ann/a", 90);
    file(&mut d, "/spool/new", 90);
    done(&mut d, link("/ann/a", "/ann/b"));
    assert_eq!(code(&d.mutate(rename("/spool/new", "/ann/b"))), FULL);
}

#[test]
fn a_file_cannot_have_names_under_separate_quotas() {
    let mut d = world(RULES);
    file(&mut d, "/ann/d/f", 1);
    done(&mut d, link("/ann/d/f", "/ann/g"));
    let Refusal { code, about } = Refusal::of_separate_quotas();
    for change in [link("/ann/g", "/bob/g"), rename("/ann/g", "/bob/g"), rename("/ann/d", "/bob/d")] {
        assert_eq!(d.mutate(change), MasterReply::refused(code, &about));
    }
    done(&mut d, rename("/ann/d/f", "/ann/d/e"));
    // A new quota can separate two names. Both can still be renamed.
    done(&mut d, link("/ann/g", "/spool/h"));
    limit(&mut d, "/spool", 100);
    done(&mut d, rename("/spool/h", "/spool/i"));
    assert_eq!((bytes(&d, "/ann"), bytes(&d, "/spool")), (1, 0));
}

#[test]
fn a_new_quota_counts_the_links_that_are_there() {
    let mut d = world(RULES);
    file(&mut d, "/spool/f", 60);
    done(&mut d, mkdir("/new"));
    done(&mut d, link("/spool/f", "/new/f"));
    limit(&mut d, "/new", 10);
    assert_eq!(bytes(&d, "/new"), 60);
}

/// The lengths of the files that have a name below a directory.
fn files_below(d: &Driver, path: &str, files: &mut BTreeMap<FileId, u64>) {
    let Ok(MasterReply::Entries { entries, .. }) = d.state.lookup().list(path.as_bytes(), b"", 1000) else {
        return;
    };
    for entry in entries {
        files.insert(entry.attr.file, entry.attr.length);
        files_below(d, &format!("{path}/{}", String::from_utf8_lossy(&entry.name)), files);
    }
}

#[test]
fn a_quota_counts_each_file_with_a_name_below_it_once() {
    for seed in 0..8 {
        let mut d = world(RULES);
        let mut rng = StdRng::seed_from_u64(seed);
        done(&mut d, mkdir("/ann/in"));
        limit(&mut d, "/ann/in", 50);
        let mut links = 0;
        for step in 0..600 {
            let mut draw = |names: &[&'static str]| names[rng.random_range(0..names.len())];
            let mut path =
                || [draw(&["/spool", "/ann", "/ann/in", "/bob"]), draw(&["/f", "/g", "/d", "/d/f"])].concat();
            let a = path();
            let b = path();
            let change = match rng.random_range(0..12) {
                0 | 1 => create(&a, false),
                2 | 3 => {
                    let Ok(attr) = d.state.lookup().stat(a.as_bytes()) else { continue };
                    Mutation::AddHole { file: attr.file, index: attr.count as u32, length: 20 }
                }
                4..=6 => link(&a, &b),
                7 | 8 => rename(&a, &b),
                9 => Mutation::Exchange { a: a.into(), b: b.into() },
                10 => remove_tree(&a),
                _ => undelete(&a, &b),
            };
            let is_done = code(&d.mutate(change.clone())).is_none();
            links += usize::from(is_done && matches!(change, Mutation::Link { .. }));
            for (path, max) in [("/ann", 100), ("/ann/in", 50), ("/bob", 100)] {
                let mut files = BTreeMap::new();
                files_below(&d, path, &mut files);
                let usage = d.state.trees().usage_of(path.as_bytes()).unwrap();
                let sum = files.values().sum::<u64>();
                let what = format!("seed {seed}, step {step}: {path} after {change:?}");
                assert_eq!((usage.bytes, usage.entries), (sum, files.len() as u64), "{what}");
                assert!(sum <= max, "{what}");
            }
        }
        assert!(links > 0, "seed {seed}");
        d.reread();
    }
}

#[test]
fn a_move_does_not_separate_two_quotas_that_share_a_file() {
    let mut d = world(RULES);
    done(&mut d, mkdir("/ann/inner"));
    limit(&mut d, "/ann/inner", 1000);
    file(&mut d, "/ann/inner/f", 60);
    done(&mut d, link("/ann/inner/f", "/ann/f"));
    assert_eq!(code(&d.mutate(rename("/ann/inner", "/spool/inner"))), FULL);
    assert_eq!(bytes(&d, "/ann"), 60);
    done(&mut d, unlink("/ann/f"));
    done(&mut d, rename("/ann/inner", "/spool/inner"));
}
