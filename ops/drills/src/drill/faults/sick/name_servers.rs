//! Two DNS servers for the hosts of a drill's network. The first can fall silent.

use anyhow::Context;
use ops::net::{Net, run_tool};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

const PORT: u16 = 53;
const HEADER_BYTES: usize = 12;
const MESSAGE_BYTES_MAX: usize = 512;
/// The type A and the class IN.
const IPV4_ADDRESS: [u8; 4] = [0, 1, 0, 1];

#[derive(Default)]
struct Silence {
    is_on: AtomicBool,
    unanswered: AtomicU64,
}

/// The running servers, which end when this is dropped.
#[derive(Default)]
pub(super) struct NameServers {
    first: Arc<Silence>,
    tasks: JoinSet<()>,
    /// The files of the system that are covered by files of the drill.
    covered: Vec<String>,
}

impl NameServers {
    /// Gives the hosts names, and makes the system's resolver ask these servers for them. That affects only
    /// the mount namespace that a drill with a network has.
    pub async fn start(net: &mut Net, home: &Path) -> anyhow::Result<NameServers> {
        let hosts = net.assign_names();
        let mut servers = NameServers::default();
        let mut resolv_conf = String::new();
        for (addr, silence) in
            [(net.add_second_own_addr()?, servers.first.clone()), (Net::own_addr(), Arc::default())]
        {
            let socket =
                UdpSocket::bind((addr, PORT)).await.with_context(|| format!("serve DNS at {addr}"))?;
            let hosts = hosts.clone();
            servers.tasks.spawn(async move {
                if let Err(error) = serve(&socket, &hosts, &silence).await {
                    tracing::error!(%error, %addr, "a name server of the drill has ended");
                }
            });
            resolv_conf += &format!("nameserver {addr}\n");
        }
        servers.cover(home, "resolv.conf", &resolv_conf)?;
        // Otherwise the resolver may ask systemd-resolved, which runs outside this network.
        servers.cover(home, "nsswitch.conf", "hosts: files dns\n")?;
        Ok(servers)
    }

    fn cover(&mut self, home: &Path, name: &str, text: &str) -> anyhow::Result<()> {
        let own = home.join(name);
        std::fs::write(&own, text).with_context(|| format!("write {}", own.display()))?;
        let target = format!("/etc/{name}");
        run_tool("mount", &["--bind", &own.to_string_lossy(), &target])?;
        self.covered.push(target);
        Ok(())
    }

    pub fn set_first_silent(&self, is_silent: bool) {
        self.first.is_on.store(is_silent, Ordering::Relaxed);
    }

    /// How many queries the first server has ignored since the last call.
    pub fn take_unanswered(&self) -> u64 {
        self.first.unanswered.swap(0, Ordering::Relaxed)
    }
}

impl Drop for NameServers {
    fn drop(&mut self) {
        for target in &self.covered {
            if let Err(error) = run_tool("umount", &["--lazy", target]) {
                tracing::warn!(%error, "the drill's settings for DNS stay until this process ends");
            }
        }
    }
}

async fn serve(
    socket: &UdpSocket,
    hosts: &BTreeMap<String, IpAddr>,
    silence: &Silence,
) -> std::io::Result<()> {
    let mut query = [0; MESSAGE_BYTES_MAX];
    loop {
        let (len, from) = socket.recv_from(&mut query).await?;
        if silence.is_on.load(Ordering::Relaxed) {
            silence.unanswered.fetch_add(1, Ordering::Relaxed);
        } else if let Some(reply) = answer(&query[..len], hosts) {
            socket.send_to(&reply, from).await?;
        }
    }
}

/// The reply to a query with one question; `None` if the query is cut short.
fn answer(query: &[u8], hosts: &BTreeMap<String, IpAddr>) -> Option<Vec<u8>> {
    let mut labels = vec![];
    let mut at = HEADER_BYTES;
    while *query.get(at)? != 0 {
        let end = at + 1 + usize::from(query[at]);
        labels.push(String::from_utf8_lossy(query.get(at + 1..end)?).into_owned());
        at = end;
    }
    let question = query.get(HEADER_BYTES..at + 1 + IPV4_ADDRESS.len())?;
    let found = match hosts.get(&labels.join(".")) {
        Some(IpAddr::V4(addr)) if question.ends_with(&IPV4_ADDRESS) => Some(addr.octets()),
        _ => None,
    };

    // The header has the query's id, the flags of a successful reply, and the sizes of the four sections.
    let mut reply = vec![query[0], query[1], 0x81, 0x80, 0, 1, 0, u8::from(found.is_some()), 0, 0, 0, 0];
    reply.extend_from_slice(question);
    if let Some(octets) = found {
        // The record repeats the question, and adds a lifetime of 0 s and the length of the address.
        reply.extend_from_slice(question);
        reply.extend_from_slice(&[0, 0, 0, 0, 0, 4]);
        reply.extend_from_slice(&octets);
    }
    Some(reply)
}
