//! What a test needs of the machine, and how it says that it was skipped.

use std::fs::OpenOptions;
use std::io::Write;
use std::process::{Command, Stdio};

/// If this variable is set, a test fails where it would be skipped.
const NO_SKIPS: &str = "CAIRN_NO_SKIPS";

#[derive(Clone, Copy)]
pub enum Need<'a> {
    /// This user can mount a FUSE file system.
    Fuse,
    Root,
    /// Files can be used as disks, which can be pulled and frozen.
    LoopDisks,
    /// A program that is found by `PATH`.
    Program(&'a str),
}

impl Need<'_> {
    /// What the machine lacks, if anything.
    fn lack(self) -> Option<String> {
        let opens = |device: &str| match OpenOptions::new().read(true).write(true).open(device) {
            Ok(_) => None,
            Err(error) => Some(format!("{device} cannot be opened: {error}")),
        };
        let is_root = rustix::process::geteuid().is_root();
        match self {
            Need::Fuse if is_root => opens("/dev/fuse"),
            Need::Fuse => opens("/dev/fuse").or_else(|| Need::Program("fusermount3").lack()),
            Need::Root => (!is_root).then(|| "it needs root".into()),
            Need::LoopDisks => opens("/dev/loop-control")
                .or_else(|| Need::Program("fsfreeze").lack())
                .or_else(|| Need::Program("mkfs.xfs").lack()),
            Need::Program(name) => {
                let mut shell = Command::new("sh");
                shell.args(["-c", "command -v \"$0\"", name]).stdout(Stdio::null());
                (!shell.status().unwrap().success()).then(|| format!("the program {name} is not installed"))
            }
        }
    }
}

/// Whether the machine has all of this. If not, tells the user, and the caller leaves out the test or a part
/// of it.
#[track_caller]
#[must_use]
pub fn require(needs: &[Need]) -> bool {
    let Some(lack) = needs.iter().find_map(|need| need.lack()) else { return true };
    assert!(std::env::var_os(NO_SKIPS).is_none(), "{NO_SKIPS} forbids to skip this test: {lack}");
    let line = match std::thread::current().name().filter(|name| *name != "main") {
        Some(test) => format!("SKIPPED in {test}: {lack}\n"),
        // With one thread, the name of the test stands at the beginning of this line.
        None => format!("SKIPPED: {lack}\n"),
    };
    // The harness hides what `eprintln!` prints in a test that passes.
    std::io::stderr().write_all(line.as_bytes()).unwrap();
    false
}
