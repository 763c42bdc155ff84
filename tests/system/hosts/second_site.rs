//! A second site that pulls through a real `sshd`, 50 ms away. `MIRROR_MIB` sets the size of the file.

use super::distant_clients::{Link, THERE, ip};
use super::joining::prepare_network;
use crate::support::cairn;
use crate::support::files::seeded;
use crate::support::local_cluster::SMALL;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use ops::cluster::{KilledOnDrop, child_of, signal};
use ops::net::run_tool;
use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

const MIB: usize = 1 << 20;
const SSHD: &str = "/usr/sbin/sshd";

/// Starts a server that lets the key in the cluster's scratch directory pull `/home`, and do nothing else.
fn start_sshd(first: &TestCluster) -> KilledOnDrop {
    let home = first.scratch().display();
    run_tool("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &format!("{home}/key")]).unwrap();
    let key = fs::read_to_string(format!("{home}/key.pub")).unwrap();
    let serve = format!("{} --cluster {home}/c mirror serve --send-only --only /home", cairn().display());
    fs::write(format!("{home}/authorized"), format!("restrict,command=\"{serve}\" {key}")).unwrap();
    fs::write(format!("{home}/known"), format!("[10.77.0.1]:2222 {key}")).unwrap();
    fs::create_dir_all("/run/sshd").unwrap();
    let mut sshd = Command::new(SSHD);
    sshd.args([
        "-D",
        "-e",
        "-f/dev/null",
        "-oListenAddress=10.77.0.1:2222",
        "-oStrictModes=no",
        "-oPidFile=none",
    ]);
    sshd.args(["-oUsePAM=yes", &format!("-h{home}/key"), &format!("-oAuthorizedKeysFile={home}/authorized")]);
    let sshd = KilledOnDrop(sshd.spawn().unwrap());
    until("sshd does not listen", || std::net::TcpStream::connect("10.77.0.1:2222").is_ok());
    sshd
}

#[test]
fn a_broken_connection_repeats_little() {
    if !require(&[Need::Program(SSHD), Need::Program("python3"), Need::Program("nsenter")]) {
        return;
    }
    if !prepare_network() {
        return;
    }
    let bytes = MIB * std::env::var("MIRROR_MIB").map_or(240, |mib| mib.parse().unwrap());
    let mut link = Link::new();
    let first = TestCluster::smallest();
    // With large packets, the program that delays them keeps up.
    for typed in ["link set near mtu 60000", "-n distant link set far mtu 60000", "-n distant link set lo up"]
    {
        ip(typed).unwrap();
    }
    link.set_round_trip(50);
    let _sshd = start_sshd(&first);
    // Each MiB is compressed alone, so the repetition does not shorten the stream.
    first
        .runtime
        .block_on(first.client.write("/home/large", seeded(4 * MIB, 1).repeat(bytes / (4 * MIB))))
        .unwrap();
    let there = |line: &str| {
        let mut command = Command::new(THERE[0]);
        command.arg(THERE[1]).arg(cairn()).args(line.split(' ')).current_dir(first.scratch());
        command.env_remove("CAIRN_CLUSTER").env("XDG_CONFIG_HOME", first.scratch());
        if line.starts_with("mirror") {
            command.arg("--ssh=ssh -F/dev/null -i key -oUserKnownHostsFile=known -oBatchMode=yes");
        }
        command
    };
    let _second =
        KilledOnDrop(there("up --chunkservers=1").args(SMALL).stdout(Stdio::null()).spawn().unwrap());
    until("the second site does not start", || there("append /ready x").output().unwrap().status.success());

    let pull = "mirror ssh://10.77.0.1:2222/home /home";
    let before = link.bytes();
    let mut broken = KilledOnDrop(there(pull).spawn().unwrap());
    within(Duration::from_secs(300), || {
        assert_eq!(broken.0.try_wait().unwrap(), None);
        ensure(link.bytes() - before > bytes / 2, || "half of the file has not arrived".into())
    });
    signal(child_of(broken.0.id()).unwrap(), "KILL").unwrap();
    assert_eq!(broken.0.wait().unwrap().code(), Some(1));
    assert!(there(pull).status().unwrap().success());
    let repeated = link.bytes() - before - bytes;
    println!("{} MiB crossed the link besides the file's {}", repeated / MIB, bytes / MIB);
    assert!(repeated <= 100 * MIB);
    assert!(there("mirror verify ssh://10.77.0.1:2222/home /home").status().unwrap().success());

    for (line, why) in [
        ("mirror ssh://10.77.0.1:2222/ /all", "does not allow /"),
        ("mirror / ssh://10.77.0.1:2222/home", "receives nothing"),
    ] {
        let said = String::from_utf8(there(line).output().unwrap().stderr).unwrap();
        assert!(said.contains(why), "{said}");
    }
    assert!(there("down").status().unwrap().success());
}
