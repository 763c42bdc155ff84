//! The hosts of a soak, with their disks, cables and servers.

pub(super) mod disk;
pub(super) mod machine;
pub(super) mod services;

use super::locked;
use super::means::{Means, Missing};
use super::plan::{DISKS, HOSTS, Layout};
use crate::drill::FileSystem;
use disk::Disk;
use machine::Launcher;
use ops::net::Net;
use services::{ServiceId, Services, Unit};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// The first hosts have masters.
pub(super) const MASTERS: usize = 3;
/// The machines that run only clients.
pub(super) const CLIENTS: [&str; 3] = ["client1", "client2", "client3"];
pub(super) const MASTER_PORT: u16 = 7000;
/// The port of a host's first store.
pub(super) const STORE_PORT: u16 = 7100;
const MASTER_DISK_BYTES: u64 = 2 << 30;
/// What a store's file system needs beside its capacity: its own tables, the log, and the part that stays free.
const DISK_OVERHEAD_BYTES: u64 = 768 << 20;

/// The most space that the images of all disks can take, when the cluster has grown.
pub(super) fn bytes_max(layout: &Layout) -> u64 {
    let disks = (layout.hosts + 1).min(*HOSTS.end()) * DISKS.end();
    disks as u64 * ((layout.disk_mib << 20) + DISK_OVERHEAD_BYTES) + MASTERS as u64 * MASTER_DISK_BYTES
}

/// The disks in a host.
#[derive(Default)]
pub(super) struct Hardware {
    pub master_disk: Option<Disk>,
    pub disks: Vec<Disk>,
}

impl Hardware {
    pub fn all(&self) -> impl Iterator<Item = &Disk> {
        self.master_disk.iter().chain(&self.disks)
    }
}

pub(super) struct Host {
    pub index: usize,
    pub name: String,
    pub addr: IpAddr,
    /// Whoever mounts, fails or freezes a disk holds this meanwhile.
    pub hardware: Mutex<Hardware>,
    /// Held by the procedure that works on this host, since administrators would not do two at once.
    pub work: Mutex<()>,
    /// Held by the fault that filters the host's packets.
    pub filter: Mutex<()>,
    is_in_cluster: AtomicBool,
}

impl Host {
    pub fn has_master(&self) -> bool {
        self.index < MASTERS
    }

    pub fn is_in_cluster(&self) -> bool {
        self.is_in_cluster.load(Ordering::SeqCst)
    }

    pub fn set_in_cluster(&self, is_in_cluster: bool) {
        self.is_in_cluster.store(is_in_cluster, Ordering::SeqCst);
    }

    pub fn service(&self, unit: Unit) -> ServiceId {
        (self.index, unit)
    }

    pub fn servers(&self) -> Vec<ServiceId> {
        [Unit::Master, Unit::Chunkserver].map(|unit| self.service(unit)).into()
    }

    /// Whether one of the things that a problem of health names belongs to this host.
    pub fn is_named_in(&self, items: &[String]) -> bool {
        let marks = [format!("/{}/", self.name), format!("{}:", self.name), format!("{}:", self.addr)];
        items.iter().any(|item| marks.iter().any(|mark| item.contains(mark)))
    }

    pub fn master_addr(&self) -> String {
        format!("{}:{MASTER_PORT}", self.addr)
    }
}

/// The fields are dropped in this order: the servers end before their disks and their network.
pub(super) struct Site {
    pub services: Services,
    /// All hosts that the cluster can have.
    pub hosts: Vec<Host>,
    net: Option<Net>,
    /// For each machine, the number of faults and procedures that have pulled its cable.
    pulls: Mutex<BTreeMap<String, u32>>,
    pub launcher: Launcher,
    pub layout: Layout,
    pub missing: Missing,
    file_system: Option<FileSystem>,
    /// Without a network, the hosts have addresses that begin like this. Two runs then rarely collide.
    loopback: [u8; 3],
}

/// Keeps a cable pulled until it is dropped.
#[must_use]
pub(super) struct PulledCable<'a>(&'a Site, String);

impl Site {
    pub fn new(
        launcher: Launcher,
        layout: Layout,
        missing: Missing,
        file_system: FileSystem,
    ) -> anyhow::Result<Site> {
        let names = Vec::from_iter((1..=*HOSTS.end()).map(|number| format!("node{number}")));
        let machines = names.iter().cloned().chain(CLIENTS.map(String::from)).collect();
        let mut site = Site {
            services: Services::default(),
            hosts: vec![],
            net: missing.has(Means::Network).then(|| Net::new(machines)).transpose()?,
            pulls: Mutex::default(),
            file_system: missing.has(Means::Disks).then_some(file_system),
            loopback: [127, rand::random_range(1..255), rand::random()],
            launcher,
            layout,
            missing,
        };

        for (index, name) in names.into_iter().enumerate() {
            let [a, b, c] = site.loopback;
            let addr = site.net.as_ref().map_or([a, b, c, index as u8 + 1].into(), |net| net.addr(&name));
            site.hosts.push(Host {
                index,
                name,
                addr,
                hardware: Mutex::default(),
                work: Mutex::default(),
                filter: Mutex::default(),
                is_in_cluster: AtomicBool::new(false),
            });
        }
        Ok(site)
    }

    pub fn net(&self) -> Option<&Net> {
        self.net.as_ref()
    }

    pub fn client_addr(&self, machine: &str) -> IpAddr {
        let [a, b, c] = self.loopback;
        self.net.as_ref().map_or([a, b, c, 100].into(), |net| net.addr(machine))
    }

    /// The hosts in the cluster, beginning with the one that has this number.
    pub fn members_from(&self, number: usize) -> impl Iterator<Item = &Host> {
        let (before, from) = self.hosts.split_at(number - 1);
        from.iter().chain(before).filter(|host| host.is_in_cluster())
    }

    pub fn members(&self) -> impl Iterator<Item = &Host> {
        self.members_from(1)
    }

    pub fn host_at(&self, addr: IpAddr) -> Option<&Host> {
        self.hosts.iter().find(|host| host.addr == addr)
    }

    /// The machines of the two mounts that most users share.
    pub fn mount_machines(&self) -> [&str; 2] {
        [CLIENTS[0], if self.layout.has_mount_on_server { &self.hosts[0].name } else { CLIENTS[1] }]
    }

    pub fn pull_cable(&self, machine: &str) -> anyhow::Result<PulledCable<'_>> {
        let mut pulls = locked(&self.pulls);
        self.net.iter().try_for_each(|net| net.disconnect(machine))?;
        *pulls.entry(machine.into()).or_default() += 1;
        Ok(PulledCable(self, machine.into()))
    }

    fn dir_of(&self, host: &Host) -> PathBuf {
        self.launcher.home.join(&host.name)
    }

    /// An empty disk for the slot with this index.
    pub fn new_disk(&self, host: &Host, slot: usize) -> anyhow::Result<Disk> {
        let bytes = (self.layout.disk_mib << 20) + DISK_OVERHEAD_BYTES;
        Disk::new(&self.dir_of(host).join(format!("slot{}", slot + 1)), bytes, self.file_system)
    }

    /// Gives a host empty disks, and writes its configurations.
    pub fn equip(&self, host: &Host, hardware: &mut Hardware) -> anyhow::Result<()> {
        for slot in 0..self.layout.disks {
            hardware.disks.push(self.new_disk(host, slot)?);
        }
        self.configure_chunkserver(host, hardware)?;
        if host.has_master() {
            let disk = Disk::new(&self.dir_of(host).join("system"), MASTER_DISK_BYTES, self.file_system)?;
            let dir = disk.data().join("master").to_string_lossy().into_owned();
            let listen = host.master_addr();
            hardware.master_disk = Some(disk);
            self.write_config(host, Unit::Master, [("listen", listen.into()), ("dir", dir.into())])?;
        }
        Ok(())
    }

    pub fn configure_chunkserver(&self, host: &Host, hardware: &Hardware) -> anyhow::Result<()> {
        let masters = Vec::from_iter(self.hosts[..MASTERS].iter().map(Host::master_addr));
        let data =
            Vec::from_iter(hardware.disks.iter().map(|disk| disk.data().to_string_lossy().into_owned()));
        let settings: [(&str, toml::Value); 8] = [
            ("masters", masters.into()),
            ("data", data.into()),
            ("rack", format!("r{}", host.index % self.layout.racks + 1).into()),
            ("bind", host.addr.to_string().into()),
            ("port", i64::from(STORE_PORT).into()),
            ("capacity_bytes", format!("{}MiB", self.layout.disk_mib).into()),
            ("segment_bytes", "32MiB".into()),
            ("log_segment_bytes", "8MiB".into()),
        ];
        self.write_config(host, Unit::Chunkserver, settings)
    }

    pub fn config_path(&self, host: &Host, unit: Unit) -> String {
        format!("{}/{}.toml", host.name, unit.name())
    }

    fn write_config<const N: usize>(
        &self,
        host: &Host,
        unit: Unit,
        settings: [(&str, toml::Value); N],
    ) -> anyhow::Result<()> {
        let table = toml::Table::from_iter(settings.map(|(key, value)| (key.to_owned(), value)));
        ops::files::replace(&self.launcher.home.join(self.config_path(host, unit)), &table.to_string())
    }

    /// Starts a server, and starts it again whenever it has ended.
    pub fn enable(&self, host: &Host, unit: Unit) -> anyhow::Result<()> {
        let args = [unit.name(), "--config", &self.config_path(host, unit)];
        let command = self.launcher.server(&host.name, &args, &format!("{}-{}", host.name, unit.name()))?;
        self.services.install(host.service(unit), Some(command));
        Ok(())
    }
}

impl Drop for PulledCable<'_> {
    fn drop(&mut self) {
        let PulledCable(site, machine) = self;
        let mut pulls = locked(&site.pulls);
        let count = pulls.entry(machine.clone()).or_default();
        *count -= 1;
        if let Some(Err(error)) = site.net.as_ref().filter(|_| *count == 0).map(|net| net.reconnect(machine))
        {
            tracing::error!(%error, machine, "the cable stays pulled");
        }
    }
}
