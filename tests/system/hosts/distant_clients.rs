//! A client that is far from its cluster. It has a network namespace of its own, and `delay.py` is the link
//! between.

use super::joining::prepare_network;
use crate::support::cairn;
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use ops::cluster::Spec;
use ops::net::run_tool;
use std::fs;
use std::io::Write;
use std::process::{Child, Command, Stdio};

/// Starts a program on the distant host.
pub const THERE: [&str; 2] = ["nsenter", "--net=/run/netns/distant"];
const FILE_BYTES: usize = 10_000_000;

pub struct Link(Child);

pub fn ip(typed: &str) -> anyhow::Result<()> {
    run_tool("ip", &typed.split(' ').collect::<Vec<_>>())
}

impl Link {
    /// This host gets the address 10.77.0.1.
    pub fn new() -> Link {
        let mut delay = Command::new("python3");
        let link = Link(delay.args(["-c", include_str!("delay.py")]).stdin(Stdio::piped()).spawn().unwrap());
        ip("netns add distant").unwrap();
        until("the link has no devices", || ip("link set far netns distant").is_ok());
        ip("address add 10.77.0.1/24 dev near").unwrap();
        ip("-n distant address add 10.77.0.2/24 dev far").unwrap();
        // The queues are so long that no packet is lost.
        ip("link set near txqueuelen 20000 up").unwrap();
        ip("-n distant link set far txqueuelen 20000 up").unwrap();
        link
    }

    pub fn set_round_trip(&mut self, ms: u32) {
        self.0.stdin.as_mut().unwrap().write_all(format!("{ms}\n").as_bytes()).unwrap();
    }

    /// The bytes that have crossed the link in both directions, with the headers of their packets.
    pub fn bytes(&self) -> usize {
        let table = fs::read_to_string("/proc/self/net/dev").unwrap();
        let row = table.lines().find_map(|line| line.trim().strip_prefix("near:")).unwrap();
        let numbers: Vec<usize> = row.split_whitespace().map(|number| number.parse().unwrap()).collect();
        numbers[0] + numbers[8]
    }

    /// Headers, acknowledgements and encryption add less than a tenth to the file.
    fn carries_the_file_once(&self, what: &str, work: impl FnOnce()) {
        let before = self.bytes();
        let began = std::time::Instant::now();
        work();
        let bytes = self.bytes() - before;
        println!("{what}: {bytes} bytes in {:.1?}", began.elapsed());
        assert!((FILE_BYTES..FILE_BYTES * 115 / 100).contains(&bytes), "{what}: {bytes} bytes");
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // This closes its input first.
        let _ = self.0.wait();
    }
}

#[test]
fn a_distant_client_works_and_each_byte_crosses_the_link_once() {
    if !require(&[Need::Fuse, Need::Program("python3"), Need::Program("nsenter")]) {
        return;
    }
    if !prepare_network() {
        return;
    }
    let mut link = Link::new();
    let m = MountedCluster::of(&Spec { bind: [10, 77, 0, 1].into(), ..Spec::small(3, 3) }, &[]);
    let home = tempfile::tempdir().unwrap();
    let try_there = |args: &[&str]| {
        let mut command = Command::new(THERE[0]);
        command.arg(THERE[1]).arg(cairn()).arg("--cluster").arg(m.cluster.dir()).args(args);
        let out = command.current_dir(&home).output().unwrap();
        let said = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
        (out.status.success(), said)
    };
    let there = |args: &[&str]| {
        let (is_done, said) = try_there(args);
        assert!(is_done, "{args:?}: {said}");
        said
    };
    let data: Vec<u8> = (0..FILE_BYTES).map(|n| (n % 251) as u8).collect();
    fs::write(home.path().join("file"), &data).unwrap();

    link.set_round_trip(150);
    link.carries_the_file_once("put", || drop(there(&["put", "file", "/put"])));
    link.carries_the_file_once("get", || drop(there(&["get", "/put", "fetched"])));
    assert!(fs::read(home.path().join("fetched")).unwrap() == data);
    let mount = m.again_by(&THERE, "distant", &[]);
    link.carries_the_file_once("write", || {
        let mut file = fs::File::create(mount.point.join("written")).unwrap();
        file.write_all(&data).and_then(|()| file.sync_all()).unwrap();
    });
    link.carries_the_file_once("read", || assert!(fs::read(mount.point.join("put")).unwrap() == data));
    assert!(fs::read(m.at("written")).unwrap() == data);
    drop(mount);

    // Now a TCP handshake alone takes longer than a whole connection may take on a local network.
    link.set_round_trip(600);
    fs::write(m.at("small"), "hello").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(there(&["cat", "/small"]).contains("hello")));
        scope.spawn(|| {
            let (_, said) = try_there(&["admin", "health"]);
            let is_report = said.contains("no problems") || said.contains("_FEW");
            assert!(is_report && !said.contains("NO_MAJORITY"), "{said}");
        });
        scope.spawn(|| there(&["admin", "status"]));
    });
}
