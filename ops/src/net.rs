//! A network for a drill: each server has a network namespace, and all are connected to a bridge, so that
//! hosts can be disconnected and single directions blocked. It needs `unshare`, `ip` and `nsenter`. The
//! network disappears when the process that created it ends.

use crate::cannot_run::CannotRun;
use anyhow::{Context, bail};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Set in a process that already runs in a network namespace of its own.
const IN_NAMESPACE_VARIABLE: &str = "CAIRN_OWN_NETWORK";
/// Directory where `ip netns` keeps the names of namespaces. The process has a mount namespace, and mounts
/// its own directory there.
const NETNS_DIR: &str = "/run/netns";
const BRIDGE: &str = "cairn0";
/// A hardware address that no host has. Packets to it are lost without an error.
const BLACKHOLE_MAC: &str = "02:00:00:00:00:fe";

/// Starts this program again with the same arguments, in network and mount namespaces of its own. Returns at
/// once if it already runs there, and otherwise only after an error.
pub fn enter_namespace() -> anyhow::Result<()> {
    if std::env::var_os(IN_NAMESPACE_VARIABLE).is_some() {
        std::fs::create_dir_all(NETNS_DIR)
            .with_context(|| format!("this drill needs root, or the directory {NETNS_DIR}"))?;
        run_tool("mount", &["-t", "tmpfs", "tmpfs", NETNS_DIR])?;
        return run_tool("ip", &["link", "set", "lo", "up"]);
    }
    let mut options = vec!["--net", "--mount"];
    if !is_root() {
        options.push("--map-root-user");
    }
    // After `exec`, this program could not report a refusal any more.
    run_tool("unshare", &[&options[..], &["true"][..]].concat())?;
    let mut command = Command::new("unshare");
    command.args(options).arg("--").arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    command.env(IN_NAMESPACE_VARIABLE, "1");
    Err(command.exec()).context("start unshare (of util-linux): this drill needs a network of its own")
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Runs a tool and waits for its end.
pub fn run_tool(name: &str, args: &[&str]) -> anyhow::Result<()> {
    tool_output(name, args).map(drop)
}

/// Runs a tool, and returns what it has printed.
fn tool_output(name: &str, args: &[&str]) -> anyhow::Result<String> {
    let out = Command::new(name).args(args).output();
    let out = out.with_context(|| CannotRun(format!("start {name}, which must be installed and in PATH")))?;
    if !out.status.success() {
        let why = String::from_utf8_lossy(&out.stderr);
        let remedy = if is_root() { "" } else { "; this drill needs root" };
        bail!(CannotRun(format!("{name} {}: {}{remedy}", args.join(" "), why.trim())));
    }
    Ok(String::from_utf8_lossy(&out.stdout).into_owned())
}

/// The bridge for hosts behind the trunk.
const FAR_BRIDGE: &str = "cairn1";
/// The ends of the trunk, one at each bridge.
const TRUNK: [&str; 2] = ["trunk0", "trunk1"];
/// Amount of data that a shaped link sends at once. It is larger than any packet.
const BURST: &str = "64kb";
/// Packets that wait longer than this for a shaped link are dropped, as by a switch with a full buffer.
const QUEUE_LATENCY: &str = "25ms";

/// Packet loss of a bad cable in each direction, in percent.
const PACKET_LOSS_PERCENT: u32 = 5;

/// Capacity of a network's links in each direction.
#[derive(Clone, Copy, Debug)]
pub struct LinkRates {
    /// Link of each host, in Mbit/s.
    pub host_mbit: u32,
    /// Link between the two bridges, in Mbit/s.
    pub trunk_mbit: u32,
}

/// Hosts on a bridge, to which this process is connected, too.
pub struct Net {
    hosts: Vec<String>,
    bridges: Vec<&'static str>,
    /// Whether DNS knows the hosts.
    has_names: bool,
}

impl Net {
    pub fn new(hosts: Vec<String>) -> anyhow::Result<Net> {
        let mut net = Net { hosts: vec![], bridges: vec![], has_names: false };
        net.add_bridge(BRIDGE)?;
        run_tool("ip", &["addr", "add", &format!("{}/24", Net::own_addr()), "dev", BRIDGE])?;
        hosts.into_iter().try_for_each(|host| net.add_host(host, BRIDGE))?;
        Ok(net)
    }

    /// Like `new`, with more hosts on a second bridge, behind a trunk. Token buckets at both ends limit the
    /// rate of each link.
    pub fn shaped(near: Vec<String>, far: Vec<String>, links: LinkRates) -> anyhow::Result<Net> {
        let mut net = Net::new(near)?;
        net.add_bridge(FAR_BRIDGE)?;
        run_tool("ip", &["link", "add", TRUNK[0], "type", "veth", "peer", "name", TRUNK[1]])?;
        for (end, bridge) in TRUNK.into_iter().zip([BRIDGE, FAR_BRIDGE]) {
            run_tool("ip", &["link", "set", end, "master", bridge, "up"])?;
            limit_rate(&[], end, links.trunk_mbit)?;
        }
        far.into_iter().try_for_each(|host| net.add_host(host, FAR_BRIDGE))?;
        net.limit_links(links.host_mbit)?;
        Ok(net)
    }

    /// Limits the link of each host to this rate in Mbit/s, in each direction.
    pub fn limit_links(&self, mbit: u32) -> anyhow::Result<()> {
        for host in &self.hosts {
            limit_rate(&["-n", host], "eth0", mbit)?;
            limit_rate(&[], &veth_name(host), mbit)?;
        }
        Ok(())
    }

    /// Undoes `limit_links`.
    pub fn unlimit_links(&self) -> anyhow::Result<()> {
        for host in &self.hosts {
            run_tool("tc", &["-n", host, "qdisc", "del", "dev", "eth0", "root"])?;
            run_tool("tc", &["qdisc", "del", "dev", &veth_name(host), "root"])?;
        }
        Ok(())
    }

    fn add_bridge(&mut self, name: &'static str) -> anyhow::Result<()> {
        run_tool("ip", &["link", "add", name, "type", "bridge"])?;
        self.bridges.push(name);
        run_tool("ip", &["link", "set", name, "up"])
    }

    fn add_host(&mut self, host: String, bridge: &str) -> anyhow::Result<()> {
        self.hosts.push(host.clone());
        let addr = format!("{}/24", self.addr(&host));
        let cable = veth_name(&host);
        run_tool("ip", &["netns", "add", &host])?;
        run_tool("ip", &["link", "add", &cable, "type", "veth", "peer", "name", "eth0", "netns", &host])?;
        run_tool("ip", &["link", "set", &cable, "master", bridge, "up"])?;
        run_tool("ip", &["-n", &host, "addr", "add", &addr, "dev", "eth0"])?;
        run_tool("ip", &["-n", &host, "link", "set", "eth0", "up"])?;
        run_tool("ip", &["-n", &host, "link", "set", "lo", "up"])
    }

    pub fn addr(&self, host: &str) -> IpAddr {
        let at = self.hosts.iter().position(|h| h == host).expect("a host of this network");
        address(at + 1)
    }

    /// The address from which this process reaches the hosts.
    pub fn own_addr() -> IpAddr {
        address(0)
    }

    /// Gives this process the address after that of the last host, too.
    pub fn add_second_own_addr(&self) -> anyhow::Result<IpAddr> {
        let addr = address(self.hosts.len() + 1);
        run_tool("ip", &["addr", "add", &format!("{addr}/24"), "dev", BRIDGE])?;
        Ok(addr)
    }

    /// Gives each host a name in DNS. The caller must serve the returned records.
    pub fn assign_names(&mut self) -> BTreeMap<String, IpAddr> {
        self.has_names = true;
        self.hosts.iter().map(|host| (self.name_or_addr(host), self.addr(host))).collect()
    }

    /// How configurations refer to a host.
    pub fn name_or_addr(&self, host: &str) -> String {
        if self.has_names { format!("{host}.test") } else { self.addr(host).to_string() }
    }

    /// A command that runs a program on a host.
    pub fn command(host: &str, binary: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={NETNS_DIR}/{host}")).arg(binary);
        command
    }

    /// Like `command`, for a program that also gets the host's name from the kernel.
    pub fn command_with_name(host: &str, binary: &Path) -> Command {
        let mut command = Net::command(host, Path::new("unshare"));
        command.args(["--uts", "sh", "-c", "hostname \"$0\" && exec \"$@\"", host]).arg(binary);
        command
    }

    /// Disconnects a host.
    pub fn disconnect(&self, host: &str) -> anyhow::Result<()> {
        run_tool("ip", &["link", "set", &veth_name(host), "down"])
    }

    /// Connects a host again.
    pub fn reconnect(&self, host: &str) -> anyhow::Result<()> {
        run_tool("ip", &["link", "set", &veth_name(host), "up"])
    }

    /// Drops all packets from one host to another. The other direction still works.
    pub fn block(&self, from: &str, to: &str) -> anyhow::Result<()> {
        let to = self.addr(to).to_string();
        let entry = [&to, "lladdr", BLACKHOLE_MAC, "dev", "eth0", "nud", "permanent"];
        run_tool("ip", &[&["-n", from, "neigh", "replace"], &entry[..]].concat())
    }

    /// Drops a random share of the packets that a host sends and receives, like a bad cable.
    pub fn add_packet_loss(&self, host: &str) -> anyhow::Result<()> {
        let chain = |hook: &str| {
            let hooked = format!("{{ type filter hook {hook} priority 0; }}");
            let lost = format!("numgen random mod 100 < {PACKET_LOSS_PERCENT} drop");
            format!("add chain inet spoilt {hook} {hooked}; add rule inet spoilt {hook} {lost};")
        };
        apply_nft_rules(host, &format!("add table inet spoilt; {} {}", chain("input"), chain("output")))
    }

    /// Drops the packets to a host that match an expression of nftables.
    pub fn drop_incoming(&self, host: &str, expression: &str) -> anyhow::Result<()> {
        let chain = "add chain inet spoilt input { type filter hook input priority 0; }";
        let rule = format!("add rule inet spoilt input {expression} counter drop");
        apply_nft_rules(host, &format!("add table inet spoilt; {chain}; {rule}"))
    }

    /// How many packets `drop_incoming` has dropped.
    pub fn dropped_packets(&self, host: &str) -> anyhow::Result<u64> {
        let rules = run_nft(host, "list table inet spoilt")?;
        let count = rules.split_whitespace().skip_while(|word| *word != "packets").nth(1);
        count.and_then(|count| count.parse().ok()).with_context(|| format!("nft shows no counter: {rules}"))
    }

    /// Undoes `add_packet_loss` or `drop_incoming`.
    pub fn remove_packet_loss(&self, host: &str) -> anyhow::Result<()> {
        apply_nft_rules(host, "delete table inet spoilt")
    }

    /// Undoes `block`.
    pub fn unblock(&self, from: &str, to: &str) -> anyhow::Result<()> {
        run_tool("ip", &["-n", from, "neigh", "del", &self.addr(to).to_string(), "dev", "eth0"])
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        let delete = |args: &[&str]| run_tool("ip", args).err();
        // A namespace outlives its name while sockets linger, and the next drill needs the cables' names.
        let cables = self.hosts.iter().filter_map(|host| delete(&["link", "del", &veth_name(host)]));
        let hosts = self.hosts.iter().filter_map(|host| delete(&["netns", "del", host]));
        let bridges = self.bridges.iter().filter_map(|bridge| delete(&["link", "del", bridge]));
        let trunk = self.bridges.contains(&FAR_BRIDGE).then(|| delete(&["link", "del", TRUNK[0]])).flatten();
        for error in cables.chain(trunk).chain(hosts).chain(bridges) {
            tracing::warn!(%error, "a part of the drill's network stays until this process ends");
        }
    }
}

/// Changes the packet filter of a host.
fn apply_nft_rules(host: &str, rules: &str) -> anyhow::Result<()> {
    run_nft(host, rules).map(drop)
}

fn run_nft(host: &str, commands: &str) -> anyhow::Result<String> {
    tool_output("nsenter", &[&format!("--net={NETNS_DIR}/{host}"), "nft", commands])
}

/// Limits the rate at which a device sends.
fn limit_rate(at: &[&str], device: &str, mbit: u32) -> anyhow::Result<()> {
    let rate = format!("{mbit}mbit");
    let bucket = [
        "qdisc",
        "add",
        "dev",
        device,
        "root",
        "tbf",
        "rate",
        &rate,
        "burst",
        BURST,
        "latency",
        QUEUE_LATENCY,
    ];
    run_tool("tc", &[at, &bucket[..]].concat())
}

fn address(n: usize) -> IpAddr {
    Ipv4Addr::new(10, 77, 0, n as u8 + 1).into()
}

fn veth_name(host: &str) -> String {
    format!("v-{host}")
}
