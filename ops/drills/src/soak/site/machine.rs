//! Runs the program under test on the machines of a soak, and gives their logs a limit.

use ops::net::Net;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A longer log begins anew, and its former content replaces the file with the ending `.1`.
const LOG_BYTES_MAX: u64 = 16 << 20;

/// The program under test, and what it needs to find the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::soak) struct Launcher {
    pub program: PathBuf,
    /// The directory of the run.
    pub home: PathBuf,
    pub has_network: bool,
}

impl Launcher {
    /// The credential file of the administrator.
    pub fn admin_file(&self) -> PathBuf {
        self.home.join("admin.toml")
    }

    /// The program on a host, or on the administrator's machine.
    pub fn on(&self, host: Option<&str>) -> Command {
        let mut command = match host {
            Some(host) if self.has_network => Net::command_with_name(host, &self.program),
            _ => Command::new(&self.program),
        };
        command.current_dir(&self.home).env("CAIRN_CLUSTER", self.admin_file()).stdin(Stdio::null());
        // Ctrl-C is meant for the drill alone.
        command.process_group(0);
        command
    }

    /// Like `on`, for a server that ends with this process, and writes to the log of this name.
    pub fn server(&self, host: &str, args: &[&str], log: &str) -> io::Result<Command> {
        let log = self.open_log(log)?;
        let mut command = self.on(Some(host));
        command.args(args).arg("--die-with-parent").arg(std::process::id().to_string());
        command.stdout(log.try_clone()?).stderr(log);
        Ok(command)
    }

    pub fn logs(&self) -> PathBuf {
        self.home.join("logs")
    }

    pub fn open_log(&self, name: &str) -> io::Result<File> {
        File::options().create(true).append(true).mode(0o600).open(self.logs().join(format!("{name}.log")))
    }

    pub fn rotate_logs(&self) -> io::Result<()> {
        for entry in std::fs::read_dir(self.logs())? {
            let path = entry?.path();
            if path.extension().is_some_and(|end| end == "log") && path.metadata()?.len() > LOG_BYTES_MAX {
                rotate(&path)?;
            }
        }
        Ok(())
    }
}

/// The writers keep their descriptors, which append.
fn rotate(log: &Path) -> io::Result<()> {
    std::fs::copy(log, log.with_extension("log.1"))?;
    File::options().write(true).open(log)?.set_len(0)
}
