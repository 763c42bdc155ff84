//! A cluster of real processes with a mount, for tests.

use super::cairn;
use super::permit::Permit;
use super::shared_cluster::{SharedClient, SharedDirectory};
use super::test_cluster::TestCluster;
use super::wait::until;
use client::Client;
use ops::cluster::{Cluster, Spec, signal};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// What a test mounts.
pub trait Source {
    /// The arguments of `cairn` that mount it, without options and mount point.
    fn mount_args(&self) -> Vec<OsString>;
}

impl Source for Cluster {
    fn mount_args(&self) -> Vec<OsString> {
        vec!["--cluster".into(), self.dir().into(), "mount".into()]
    }
}

impl Source for SharedDirectory {
    fn mount_args(&self) -> Vec<OsString> {
        vec!["--cluster".into(), self.dir().into(), "mount".into(), "--root".into(), self.path("").into()]
    }
}

/// A mount, and a client of the same cluster.
pub struct Mounted<S> {
    pub point: PathBuf,
    pub process: Child,
    pub cluster: S,
    pub client: Client,
    pub runtime: tokio::runtime::Runtime,
    _dir: TempDir,
    _permit: Option<Permit>,
}

/// A cluster that belongs to one test.
pub type MountedCluster = Mounted<Cluster>;
/// A test's directory in the shared cluster.
pub type MountedDirectory = Mounted<SharedDirectory>;

/// Unmounts as a user does. The mount is busy while a program that another test is about to start has copies
/// of this one's open files.
pub fn unmount(point: &Path) {
    let umount = || Command::new("umount").arg(point).stderr(Stdio::null()).status().unwrap().success();
    until("the mount stays busy", umount);
}

pub fn is_mounted(point: &Path) -> bool {
    ops::mount::is_mounted(point).unwrap()
}

/// The process that answers the kernel for this keeper.
pub fn worker_of(keeper: &Child) -> u32 {
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", keeper.id())).unwrap();
    // One that has ended may still be listed.
    let runs = |pid: &&str| fs::read_link(format!("/proc/{pid}/exe")).is_ok();
    children.split_whitespace().find(runs).expect("a mount has a worker").parse().unwrap()
}

/// Mounts at a new directory.
fn mount(source: &impl Source, point: &Path, args: &[&str]) -> Child {
    mount_by(Command::new(cairn()).args(source.mount_args()).args(args), point)
}

fn mount_by(command: &mut Command, point: &Path) -> Child {
    ops::mount::start_keeper(command, point, crate::HANG).unwrap()
}

impl MountedCluster {
    pub fn start(masters: u32, chunkservers: u32, args: &[&str]) -> MountedCluster {
        MountedCluster::of(&Spec::small(masters, chunkservers), args)
    }

    pub fn of(spec: &Spec, args: &[&str]) -> MountedCluster {
        MountedCluster::of_running(TestCluster::start_by(&cairn(), spec.clone()), args)
    }

    pub fn of_running(running: TestCluster, args: &[&str]) -> MountedCluster {
        let TestCluster { cluster, runtime, client, dir, permit } = running;
        let point = dir.path().join("mnt");
        let process = mount(&cluster, &point, args);
        Mounted { point, process, cluster, client, runtime, _dir: dir, _permit: Some(permit) }
    }
}

impl MountedDirectory {
    pub fn new(args: &[&str]) -> MountedDirectory {
        let SharedClient { cluster, runtime, client } = SharedClient::new();
        let dir = TempDir::new().unwrap();
        let point = dir.path().join("mnt");
        let process = mount(&cluster, &point, args);
        Mounted { point, process, cluster, client, runtime, _dir: dir, _permit: None }
    }

    /// The path by which the client reaches a name of the mount.
    pub fn path(&self, name: &str) -> Vec<u8> {
        self.cluster.path(name).into_bytes()
    }
}

impl<S: Source> Mounted<S> {
    pub fn at(&self, name: &str) -> PathBuf {
        self.point.join(name)
    }

    /// Mounts the same cluster once more.
    pub fn again(&self, name: &str, args: &[&str]) -> SecondMount {
        let point = self.point.with_extension(name);
        SecondMount { process: mount(&self.cluster, &point, args), point }
    }

    /// Starts a second mount through another program, which gets the command as its arguments.
    pub fn again_by(&self, by: &[&str], name: &str, args: &[&str]) -> SecondMount {
        let point = self.point.with_extension(name);
        let mut command = Command::new(by[0]);
        command.args(&by[1..]).arg(cairn()).args(self.cluster.mount_args());
        SecondMount { process: mount_by(command.args(args), &point), point }
    }

    /// Starts a program that changes a file through a mapping, and then waits for `end_mapping`. `mapped.c`
    /// describes its arguments.
    pub fn map_file(&self, args: &[&OsStr]) -> Child {
        let mapped = self.point.with_file_name("mapped");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/support/mapped.c");
        assert!(Command::new("cc").arg("-o").arg(&mapped).arg(source).status().unwrap().success());
        let mut command = Command::new(&mapped);
        let mut program = command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        program.stdout.as_mut().unwrap().read_exact(&mut [0; 7]).unwrap();
        program
    }

    /// Mounts the same cluster as the client that has this credential file. The log is beside the
    /// directory, with the ending `log`.
    pub fn again_as(&self, file: &Path, name: &str, args: &[&str]) -> SecondMount {
        let point = self.point.with_extension(name);
        let mut command = Command::new(cairn());
        command.arg("--cluster").arg(file).arg("mount").args(args);
        command.stderr(fs::File::create(point.with_extension("log")).unwrap());
        SecondMount { process: mount_by(&mut command, &point), point }
    }

    /// Starts to mount the same cluster at an existing directory. The caller ends the mount.
    pub fn mount_at(&self, point: &Path, args: &[&str]) -> Child {
        let mut command = Command::new(cairn());
        command.args(self.cluster.mount_args()).args(args).arg(point).stdout(Stdio::null()).spawn().unwrap()
    }

    pub fn end(&mut self) {
        end(&mut self.process, &self.point);
    }
}

/// The program syncs its mapping and ends. Its change must still be there.
pub fn end_mapping(mut program: Child) {
    program.stdin.as_mut().unwrap().write_all(b"go on\n").unwrap();
    assert_eq!(program.wait().unwrap().code(), Some(0), "status 5: the change is lost");
}

pub struct SecondMount {
    pub point: PathBuf,
    pub process: Child,
}

/// Two mounts, which act as two machines.
pub struct Two<S> {
    /// Declared first, so that it ends while the cluster still runs.
    pub b: SecondMount,
    pub a: Mounted<S>,
}

impl Two<SharedDirectory> {
    pub fn new(args: &[&str]) -> Self {
        Two::of(MountedDirectory::new(args), args)
    }
}

impl<S: Source> Two<S> {
    pub fn of(a: Mounted<S>, args: &[&str]) -> Self {
        Two { b: a.again("b", args), a }
    }

    pub fn a(&self, name: &str) -> PathBuf {
        self.a.at(name)
    }

    pub fn b(&self, name: &str) -> PathBuf {
        self.b.point.join(name)
    }
}

fn end(process: &mut Child, point: &Path) {
    if let Ok(Some(status)) = process.try_wait() {
        println!("the mount at {} had ended by itself: {status}", point.display());
    }
    let _ = signal(process.id(), "TERM");
    let end = Instant::now() + Duration::from_secs(10);
    while is_mounted(point) && Instant::now() < end {
        std::thread::sleep(Duration::from_millis(5));
    }
    ops::mount::kill(process, point);
}

impl Drop for SecondMount {
    fn drop(&mut self) {
        end(&mut self.process, &self.point);
    }
}

impl<S> Drop for Mounted<S> {
    fn drop(&mut self) {
        end(&mut self.process, &self.point);
    }
}
