//! The connection to the API server of Kubernetes.

use anyhow::Context;
use kube::{Client, Config};
use std::time::Duration;

/// Detects a dead API server, whose connections stay open after a power loss.
pub const IO_TIMEOUT: Duration = Duration::from_secs(15);

/// Connects to the API server with this pod's service account.
pub async fn connect() -> anyhow::Result<Client> {
    let mut config = Config::infer().await.context("find the API server")?;
    let limit = Some(IO_TIMEOUT);
    config.connect_timeout = limit;
    config.read_timeout = limit;
    config.write_timeout = limit;
    // Otherwise the idle time before a request would count towards its read timeout.
    config.reset_reader_on_write = true;
    Client::try_from(config).context("connect to the API server")
}
