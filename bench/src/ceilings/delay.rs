//! Lengthens the round trip between this process and the servers, also on kernels without `netem`.
//!
//! Packets are routed over another host, where a TUN device hands them to this process and takes them back
//! later. So TCP sees the delay, which a relay of connections would hide. The whole delay lies in one
//! direction. If that is the one of requests and acknowledgements, the data is not copied on its way, and the
//! delay takes almost no CPU time from the stream.

use super::set_ipv4;
use anyhow::Context;
use ops::net::{Net, run_tool};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// The host that delays all packets that are routed over it.
pub(super) const ROUTER: &str = "router";
const DEVICE: &str = "delay0";
/// As many packets again can wait in the device, which drops any further ones.
const PACKETS_MAX: usize = 16_384;
/// The MTU of a new device.
const PACKET_BYTES_MAX: usize = 1500;

#[derive(Clone, Copy)]
pub(super) enum Direction {
    ToServers,
    ToClient,
}

struct Packet {
    due: Instant,
    bytes: Vec<u8>,
}

/// The router's delay. Its threads end when the router's namespace is deleted, or with this process.
pub(super) struct DelayLine<'a> {
    net: &'a Net,
    servers: Vec<String>,
    packet_count: Arc<AtomicU64>,
}

impl<'a> DelayLine<'a> {
    /// `device` is a new descriptor of `/dev/net/tun`.
    pub fn start(device: File, delay: Duration, net: &'a Net, servers: Vec<String>) -> anyhow::Result<Self> {
        create_device(&device).context("create a TUN device, which needs root")?;
        ip(&format!("link set {DEVICE} netns {ROUTER}"))?;
        ip(&format!("-n {ROUTER} link set {DEVICE} txqueuelen {PACKETS_MAX} up"))?;
        ip(&format!("-n {ROUTER} route add default dev {DEVICE} table 1"))?;
        ip(&format!("-n {ROUTER} rule add iif eth0 table 1"))?;
        set_ipv4(ROUTER, "ip_forward", "1")?;
        for name in ["all", "eth0", DEVICE] {
            set_ipv4(ROUTER, &format!("conf/{name}/rp_filter"), "0")?;
        }

        let (sender, receiver) = sync_channel(PACKETS_MAX);
        let packet_count = Arc::new(AtomicU64::new(0));
        let count = packet_count.clone();
        let output = device.try_clone()?;
        spawn(move || take_packets(device, delay, sender))?;
        spawn(move || return_packets(output, receiver, &count))?;
        Ok(DelayLine { net, servers, packet_count })
    }

    pub fn insert(&self, direction: Direction) -> anyhow::Result<()> {
        self.change_routes("add", direction)
    }

    pub fn remove(&self, direction: Direction) -> anyhow::Result<()> {
        self.change_routes("del", direction)
    }

    /// The number of packets that were delayed since the last call.
    pub fn take_packet_count(&self) -> u64 {
        self.packet_count.swap(0, Ordering::Relaxed)
    }

    fn change_routes(&self, verb: &str, direction: Direction) -> anyhow::Result<()> {
        let router = self.net.addr(ROUTER);
        self.servers.iter().try_for_each(|server| match direction {
            Direction::ToServers => ip(&format!("route {verb} {} via {router}", self.net.addr(server))),
            Direction::ToClient => ip(&format!("-n {server} route {verb} {} via {router}", Net::own_addr())),
        })
    }
}

fn ip(arguments: &str) -> anyhow::Result<()> {
    run_tool("ip", &Vec::from_iter(arguments.split(' ')))
}

#[expect(unsafe_code, reason = "a TUN device is created by `ioctl`")]
fn create_device(device: &File) -> io::Result<()> {
    // An `ifreq` has the name, and then the flags.
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as u16;
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the kernel copies one `ifreq` from and to `request`, which has that size.
    let status = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn spawn(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    let run = move || {
        // These errors say that the device is down or deleted.
        if let Err(error) = work()
            && !matches!(error.raw_os_error(), Some(libc::EBADFD | libc::EFAULT | libc::EIO))
        {
            eprintln!("cairn: the device {DEVICE} passes no more packets: {error}");
        }
    };
    std::thread::Builder::new().name("delay".into()).spawn(run).map(drop)
}

fn take_packets(mut device: File, delay: Duration, queue: SyncSender<Packet>) -> io::Result<()> {
    let mut buffer = [0; PACKET_BYTES_MAX];
    loop {
        let len = device.read(&mut buffer)?;
        if queue.send(Packet { due: Instant::now() + delay, bytes: buffer[..len].to_vec() }).is_err() {
            return Ok(());
        }
    }
}

fn return_packets(mut device: File, queue: Receiver<Packet>, count: &AtomicU64) -> io::Result<()> {
    for packet in queue {
        std::thread::sleep(packet.due.saturating_duration_since(Instant::now()));
        device.write_all(&packet.bytes)?;
        count.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}
