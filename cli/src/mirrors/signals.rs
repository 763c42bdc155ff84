//! Ctrl-C and SIGTERM end a transfer like a broken stream, so that its receiver can record where it has stopped.

use mirror::Progress;
use std::time::Duration;
use tokio::sync::watch;

/// After a signal, the process waits at most this long for its transfer.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Signals(watch::Sender<bool>);

impl Signals {
    /// From now on, a signal ends the process when all results of `progress` have been dropped.
    pub fn catch() -> std::io::Result<Signals> {
        let (signal, stop) = (ops::shutdown::shutdown_signal()?, watch::Sender::new(false));
        let signals = Signals(stop.clone());
        tokio::spawn(async move {
            let number = signal.await.as_raw_value();
            stop.send_replace(true);
            if tokio::time::timeout(STOP_TIMEOUT, stop.closed()).await.is_err() {
                tracing::warn!(
                    "the transfer has not stopped in time; do not write to the copy, since the next transfer could overwrite that"
                );
            }
            std::process::exit(128 + number);
        });
        Ok(signals)
    }

    pub fn progress(&self) -> Progress {
        Progress::until(self.0.subscribe())
    }
}
