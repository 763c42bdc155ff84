//! Random links, renames and deletions. What the masters say of each file is compared with a walk of the tree.

use super::*;
use crate::driver::Queries;
use common::Feature;
use common::wire::client_master::{FileKind, MasterRequest, Quota};
use common::wire::path::inode_path;
use master_core::RULES;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

/// The directories at the top, each with its replication.
const TOPS: [(&str, u8); 3] = [("/scratch", 1), ("/work", 2), ("/keep", 3)];

/// The live names of each file.
type Names = BTreeMap<FileId, Vec<String>>;

fn replication_at(path: &str) -> u8 {
    TOPS.iter().find(|(top, _)| path.starts_with(top)).unwrap().1
}

fn directory_of(path: &str) -> &str {
    path.rsplit_once('/').unwrap().0
}

fn walk(d: &Driver, directory: &str, names: &mut Names) {
    let Ok(MasterReply::Entries { entries, .. }) = d.state.lookup().list(directory.as_bytes(), b"", 1000)
    else {
        panic!()
    };
    for entry in entries {
        let path = format!("{directory}/{}", String::from_utf8_lossy(&entry.name));
        match entry.attr.kind {
            FileKind::Directory => walk(d, &path, names),
            _ => names.entry(entry.attr.file).or_default().push(path),
        }
    }
}

struct Run {
    d: Driver,
    rng: StdRng,
    has_quota: bool,
    chunks: BTreeMap<FileId, ChunkHandle>,
    names: Names,
}

impl Run {
    fn new(rules: u16, seed: u64) -> Run {
        let mut d = world(rules);
        let has_quota = seed % 2 == 1;
        set_policy(&mut d, "/work", replication(2));
        if has_quota {
            let quota = Quota { entries: None, bytes: Some(1 << 40) };
            done(&mut d, Mutation::SetQuota { path: "/work".into(), quota });
        }
        Run { d, rng: StdRng::seed_from_u64(seed), has_quota, chunks: BTreeMap::new(), names: Names::new() }
    }

    fn path(&mut self, ends: &[&str]) -> String {
        [TOPS[self.rng.random_range(0..TOPS.len())].0, ends[self.rng.random_range(0..ends.len())]].concat()
    }

    fn step(&mut self) {
        let [a, b] = [(); 2].map(|()| self.path(&["/f", "/d/f", "/d/g", "/d/e/f"]));
        let [tree, other] = [(); 2].map(|()| self.path(&["/d", "/d/e"]));
        let change = match self.rng.random_range(0..20) {
            0..=2 => return self.put(&a),
            3..=5 => return self.rename(&a, &b),
            6 => return expire(&mut self.d, u64::MAX, self.rng.random_range(1..6)),
            7..=12 => {
                done(&mut self.d, mkdir(directory_of(&b)));
                link(&a, &b)
            }
            13 => Mutation::Exchange { a: a.into(), b: b.into() },
            14 => rename(&tree, &other),
            15 => remove(a),
            16 | 17 => remove(tree),
            18 => undelete(&a),
            _ => Mutation::Undelete { path: tree.into(), to: other.into() },
        };
        self.d.mutate(change);
    }

    fn put(&mut self, path: &str) {
        let old = self.d.state.lookup().stat(path.as_bytes()).ok().filter(|old| old.links > 1);
        let floor = old.map_or(0, |old| {
            let handle = self.chunks[&old.file];
            wish(&self.d, handle).max(replication_at(&shown_path(&self.d, handle).unwrap()))
        });
        let handle = put(&mut self.d, path);
        self.chunks.insert(id(&self.d, path), handle);
        if self.d.state.has(Feature::Homes) {
            assert_eq!(wish(&self.d, handle), replication_at(path).max(floor), "a put to {path}");
        }
    }

    fn rename(&mut self, from: &str, to: &str) {
        let Ok(attr) = self.d.state.lookup().stat(from.as_bytes()) else { return };
        let home = |d: &Driver| directory_of(&shown_path(d, self.chunks[&attr.file]).unwrap()).to_owned();
        let before = home(&self.d);
        let names = &self.names[&attr.file];
        let is_moved =
            code(&self.d.mutate(rename(from, to))).is_none() && names.iter().all(|name| name != to);
        let stays = !is_moved || names.iter().any(|name| name != from && directory_of(name) == before);
        if self.d.state.has(Feature::Homes) && !self.has_quota {
            assert_eq!(home(&self.d), if stays { &before } else { directory_of(to) }, "{from} to {to}");
        }
    }

    fn check(&mut self) {
        self.names.clear();
        TOPS.iter().for_each(|(top, _)| walk(&self.d, top, &mut self.names));
        let mut homes = vec![];
        for (file, handle) in &self.chunks {
            let shown = shown_path(&self.d, *handle);
            let names = self.names.get(file);
            assert_eq!(shown.is_some(), names.is_some(), "{file} is shown as {shown:?}, and has {names:?}");
            let Some((shown, names)) = shown.zip(names) else { continue };
            assert!(names.contains(&shown), "{shown} is none of {names:?}");
            let asked = self.d.state.ask(MasterRequest::Policy { path: inode_path(*file) });
            let Ok(MasterReply::Policy(asked)) = asked else { panic!() };
            assert_eq!(asked.replication, Some(replication_at(&shown)), "{shown}");
            if self.has_quota && names.iter().any(|name| name.starts_with("/work")) {
                assert!(shown.starts_with("/work"), "{names:?} escape their quota");
            }
            homes.push(shown);
        }
        for (top, _) in TOPS.into_iter().filter(|_| self.d.state.has(Feature::Homes)) {
            let count = homes.iter().filter(|home| home.starts_with(top)).count();
            assert_eq!(bytes(&self.d, top), count as u64 * FILE_BYTES, "{top} with {homes:?}");
        }
    }
}

#[test]
fn the_home_of_a_file_is_live_whenever_any_of_its_names_is() {
    // In the earlier version, owners stay in deleted trees, as they still do in very large ones.
    for rules in [RULES, Feature::Homes.version() - 1] {
        for seed in 0..8 {
            println!("version {rules}, seed {seed}");
            let mut run = Run::new(rules, seed);
            for _ in 0..400 {
                run.step();
                run.check();
            }
            run.d.reread();
        }
    }
}
