//! Runs a command with a runtime and a client.

use crate::support::output::waiting;
use std::time::Duration;

/// How long tasks of a failed command may take to end.
const CLEAN_UP: Duration = Duration::from_millis(500);

pub fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread().enable_all().build()?)
}

pub fn with_config<F>(config: client::Config, work: impl FnOnce(client::Client) -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    let runtime = runtime()?;
    let done = runtime.block_on(async {
        let tell = waiting(&config);
        let client = client::Client::connect_telling(config, tell).await?;
        let done = work(client.clone()).await;
        client.close().await;
        done
    });
    // Let interrupted tasks clean up, with a timeout, since a thread that reads standard input or a pipe may
    // never end.
    runtime.shutdown_timeout(CLEAN_UP);
    done
}
