//! What the machine lets a soak use.

use crate::drill::{FileSystem, LoopDisk};
use ops::net::{Net, run_tool};
use std::collections::BTreeMap;
use std::path::Path;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Means {
    /// Hosts in network namespaces, with links of limited speed.
    Network,
    Filters,
    /// File systems on loop devices.
    Disks,
    Mounts,
    /// Files of several users.
    Owners,
}

impl Means {
    fn use_in_words(self) -> &'static str {
        match self {
            Means::Network => "limited links, names of hosts and pulled cables",
            Means::Filters => "closed ports and bad cables",
            Means::Disks => "disks that hang, fail or forget what was not synced",
            Means::Mounts => "mounts, with their programs, locks and restores",
            Means::Owners => "several owners",
        }
    }
}

/// The means that the machine lacks, each with the reason.
#[derive(Clone, Debug, Default)]
pub(super) struct Missing(BTreeMap<Means, String>);

impl Missing {
    /// Tries each of the means in the empty directory `dir`. `network` says whether this process has a network
    /// of its own.
    pub fn find(dir: &Path, network: Result<(), String>, file_system: FileSystem) -> Missing {
        let mut missing = Missing::default();
        missing.try_out(Means::Network, || {
            network.map_err(anyhow::Error::msg)?;
            let net = Net::new(vec!["probe".into()])?;
            net.limit_links(1000)?;
            let status = Net::command_with_name("probe", Path::new("true")).status()?;
            anyhow::ensure!(status.success(), "a host cannot get a name, which needs `hostname`");
            Ok(())
        });
        if missing.has(Means::Network) {
            missing.try_out(Means::Filters, || Net::new(vec!["probe".into()])?.add_packet_loss("probe"));
        }

        missing.try_out(Means::Disks, || LoopDisk::new(&dir.join("disk"), 512 << 20, file_system)?.unplug());
        missing.try_out(Means::Mounts, || {
            let device = std::fs::File::options().read(true).write(true).open("/dev/fuse");
            device.map_err(|error| anyhow::anyhow!("open /dev/fuse: {error}"))?;
            if rustix::process::geteuid().is_root() { Ok(()) } else { run_tool("fusermount3", &["-V"]) }
        });
        missing.try_out(Means::Owners, || {
            let file = tempfile::tempfile_in(dir)?;
            std::os::unix::fs::fchown(file, Some(1001), None).map_err(|_| anyhow::anyhow!("they need root"))
        });
        missing
    }

    fn try_out(&mut self, means: Means, attempt: impl FnOnce() -> anyhow::Result<()>) {
        if let Err(error) = attempt() {
            self.0.insert(means, format!("{error:#}").split_whitespace().collect::<Vec<_>>().join(" "));
        }
    }

    /// Whether the machine has this.
    pub fn has(&self, means: Means) -> bool {
        !self.0.contains_key(&means)
    }

    /// One line for each thing that is left out.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(means, why)| format!("left out: {} ({why})", means.use_in_words()))
    }
}
