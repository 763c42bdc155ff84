//! Runs a command with a runtime and a client.

use crate::support::output::wait_notifier;
use std::time::Duration;

/// How long tasks of a failed command may take to end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

pub fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread().enable_all().build()?)
}

pub fn with_client<F>(config: client::Config, work: impl FnOnce(client::Client) -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    run_to_end(async {
        let on_wait = wait_notifier(&config);
        let client = client::Client::connect_telling(config, on_wait).await?;
        let done = work(client.clone()).await;
        client.close().await;
        done
    })
}

/// Runs the work of a command on a new runtime.
pub fn run_to_end(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = runtime()?;
    let done = runtime.block_on(work);
    // Let interrupted tasks clean up, but not for ever: a read of standard input or a pipe may never end.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    done
}
