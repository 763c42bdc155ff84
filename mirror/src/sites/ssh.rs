//! Runs `cairn mirror serve` on another host.

use super::endpoint::Call;
use crate::error::{Error, Result};
use crate::frames::{FrameReader, FrameWriter};
use common::units::printable;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, ChildStderr, Command};
use tokio::task::JoinHandle;

/// Without these, `ssh` waits for hours on a link that has gone silent. Earlier options of the user win.
const OPTIONS: [&str; 3] = ["-T", "-oServerAliveInterval=15", "-oConnectTimeout=30"];
/// How long `ssh` may take to end after its input and output are closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How much is kept of the end of what `ssh` prints.
const MESSAGE_BYTES_MAX: usize = 8192;

pub struct Ssh {
    /// The command line of `ssh` for a shell, without the destination.
    pub command: String,
    /// `[USER@]HOST[:PORT]`.
    pub destination: String,
    /// The command line of `cairn` for the shell of that host.
    pub remote_command: String,
}

pub(super) struct Connection {
    child: Child,
    reader: FrameReader,
    writer: FrameWriter,
    messages: JoinHandle<Vec<u8>>,
}

impl Connection {
    pub fn start(ssh: &Ssh) -> Result<Connection> {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {} \"$@\"", ssh.command), "sh"]).args(OPTIONS);
        command.arg(format!("ssh://{}", ssh.destination)).arg(format!("{} mirror serve", ssh.remote_command));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child =
            command.spawn().map_err(|error| Error::Remote(format!("start a shell for ssh: {error}")))?;
        Ok(Connection {
            reader: FrameReader::new(child.stdout.take().expect("it is a pipe")),
            writer: FrameWriter::new(child.stdin.take().expect("it is a pipe")),
            messages: tokio::spawn(last_messages(child.stderr.take().expect("it is a pipe"))),
            child,
        })
    }

    /// Sends a call, and returns both directions for what follows it.
    pub async fn call(&mut self, call: Call) -> Result<(&mut FrameReader, &mut FrameWriter)> {
        self.writer.send(&call).await?;
        Ok((&mut self.reader, &mut self.writer))
    }

    /// Returns what `ssh` has printed, if it fails.
    pub async fn close(self) -> Option<String> {
        let Connection { mut child, reader, writer, messages } = self;
        drop((reader, writer));
        let ended = async { child.wait().await.ok().zip(messages.await.ok()) };
        let (status, messages) = tokio::time::timeout(EXIT_TIMEOUT, ended).await.ok()??;
        let lines =
            messages.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
        let lines: Vec<String> =
            lines.map(|line| printable(line.strip_prefix(b"cairn: ").unwrap_or(line))).collect();
        (!status.success() && !lines.is_empty()).then(|| lines.join("; "))
    }
}

async fn last_messages(mut output: ChildStderr) -> Vec<u8> {
    let mut kept = vec![];
    while output.read_buf(&mut kept).await.is_ok_and(|count| count > 0) {
        kept.drain(..kept.len().saturating_sub(MESSAGE_BYTES_MAX));
    }
    kept
}
