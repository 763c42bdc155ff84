//! Copies by `copy_file_range`, at any offset.

use crate::support::files::{copy_range, random};
use crate::support::mounted_cluster::MountedDirectory;
use crate::support::needs::{Need, require};
use common::wire::client_master::Policy;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fs::{self, File, OpenOptions};
use std::process::Command;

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

/// Copies a file to an offset in another one, while a signal comes five times in each millisecond.
const COPY_WITH_TIMER: &str = "
import os, signal, sys
source, target = os.open(sys.argv[1], os.O_RDONLY), os.open(sys.argv[2], os.O_WRONLY)
os.lseek(target, int(sys.argv[3]), os.SEEK_SET)
signal.signal(signal.SIGALRM, lambda *_: None)
signal.siginterrupt(signal.SIGALRM, False)
signal.setitimer(signal.ITIMER_REAL, 0.0002, 0.0002)
while os.copy_file_range(source, target, 1 << 30):
    pass
signal.setitimer(signal.ITIMER_REAL, 0)
os.close(target)
";

#[test]
fn a_program_with_a_fast_timer_copies_data_that_cannot_be_cloned() {
    if !require(&[Need::Fuse]) {
        return;
    }
    for args in [&[][..], &["--strict"]] {
        let mut m = MountedDirectory::new(args);
        let mut rng = StdRng::seed_from_u64(1);
        let data = random(2 * MIB + 5, &mut rng);
        fs::write(m.at("source"), &data).unwrap();
        // A file with fewer replicas cannot share the chunks, which only the masters find out.
        let policy = Policy { replication: Some(2), ..Default::default() };
        m.runtime.block_on(m.client.admin().set_policy(&m.path(""), policy)).unwrap();

        for (name, at, len) in [("behind", 1000, 1000), ("within", 1000, 3 * MIB)] {
            let mut expected = random(len, &mut rng);
            fs::write(m.at(name), &expected).unwrap();
            assert!(fs::read(m.at(name)).unwrap() == expected, "the page cache has the old data");

            let mut copy = Command::new("timeout");
            copy.args(["60", "python3", "-c", COPY_WITH_TIMER]).arg(m.at("source")).arg(m.at(name));
            assert!(copy.arg(at.to_string()).status().unwrap().success(), "{args:?}: {name}");
            expected.resize(len.max(at + data.len()), 0);
            expected[at..at + data.len()].copy_from_slice(&data);
            assert!(fs::read(m.at(name)).unwrap() == expected, "{args:?}: {name}");
        }
        m.end();
    }
}

/// Copies into the first page of a file again and again, with a signal in each millisecond. Another process
/// counts in a mapping of that page, before the place of the copy, and prints its count.
const COPY_BESIDE_A_MAPPING: &str = "
import mmap, os, signal, sys
source, target = os.open(sys.argv[1], os.O_RDONLY), os.open(sys.argv[2], os.O_RDWR)
counter = memoryview(mmap.mmap(target, 8)).cast('Q')
counting, done = mmap.mmap(-1, 1), mmap.mmap(-1, 1)
if os.fork() == 0:
    count = 0
    while not done[0]:
        count += 1
        counter[0] += 1
        counting[0] = 1
    print(count)
    sys.exit()
try:
    while not counting[0]:
        os.sched_yield()
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.siginterrupt(signal.SIGALRM, False)
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
    for _ in range(100):
        os.copy_file_range(source, target, 1 << 17, 0, 1000)
finally:
    signal.setitimer(signal.ITIMER_REAL, 0)
    done[0] = 1
    os.wait()
";

#[test]
fn a_copy_under_a_timer_keeps_what_a_mapping_changes_in_its_first_page() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedDirectory::new(&[]);
    fs::write(m.at("source"), vec![7; MIB]).unwrap();
    fs::write(m.at("target"), vec![0; MIB]).unwrap();

    let mut copy = Command::new("timeout");
    copy.args(["60", "python3", "-c", COPY_BESIDE_A_MAPPING]).arg(m.at("source")).arg(m.at("target"));
    let output = copy.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let count: u64 = String::from_utf8(output.stdout).unwrap().trim().parse().unwrap();
    let target = fs::read(m.at("target")).unwrap();
    assert_eq!(u64::from_ne_bytes(target[..8].try_into().unwrap()), count);
    assert_eq!(target[999..1001], [0, 7]);
    m.end();
}
