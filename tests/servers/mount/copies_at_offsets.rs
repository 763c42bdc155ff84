//! Copies by `copy_file_range`, at any offset.

use crate::support::files::{copy_range, random};
use crate::support::mounted_cluster::MountedDirectory;
use crate::support::needs::{Need, require};
use common::wire::client_master::Policy;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fs::{self, File, OpenOptions};

const MIB: usize = 1 << 20;

#[test]
fn copies_at_any_offset_have_the_right_data() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedDirectory::new(&[]);
    let policy = Policy { chunk_bytes: Some(MIB as u64), ..Default::default() };
    m.runtime.block_on(m.client.admin().set_policy(&m.path(""), policy)).unwrap();
    let seed = rand::random();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let names = ["x", "y", "z"];
    let mut models: Vec<Vec<u8>> = vec![];
    for name in names {
        let len = rng.random_range(MIB..4 * MIB);
        models.push(random(len, &mut rng));
        fs::write(m.at(name), models.last().unwrap()).unwrap();
    }
    // Copies at any offset or of whole chunks, over existing data and behind the end.
    for _ in 0..30 {
        let from = rng.random_range(0..3);
        let to = rng.random_range(0..3);
        if from == to {
            continue;
        }
        let source = models[from].clone();
        let target = &mut models[to];
        let whole = rng.random_bool(0.7);
        let step = if whole { MIB } else { 1 };
        let from_at = rng.random_range(0..=source.len() / step) * step;
        let to_at = match rng.random_range(0..3) {
            0 => target.len(),
            1 => (target.len() / MIB + 2) * MIB,
            _ => rng.random_range(0..=target.len() / step) * step,
        };
        let len = rng.random_range(0..3 * MIB);
        if rng.random_bool(0.5) {
            target.truncate(to_at);
        }
        let mut a = File::open(m.at(names[from])).unwrap();
        let mut b = OpenOptions::new().write(true).open(m.at(names[to])).unwrap();
        b.set_len(target.len() as u64).unwrap();
        let len = len.min(source.len() - from_at.min(source.len())).min(8 * MIB - to_at.min(8 * MIB));
        assert_eq!(copy_range(&mut a, from_at, &mut b, to_at, len), len as u64);
        if len > 0 {
            target.resize(target.len().max(to_at + len), 0);
            target[to_at..to_at + len].copy_from_slice(&source[from_at..from_at + len]);
        }
        drop(b);
        for (name, model) in names.iter().zip(&models) {
            assert!(fs::read(m.at(name)).unwrap() == *model, "{name} after {from_at}+{len} to {to_at}");
        }
    }
    m.end();
}
