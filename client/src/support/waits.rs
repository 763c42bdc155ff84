//! Reports long waits to the callback of `Client::connect_telling`. The worker of a mount has none.

use std::fmt;
use std::time::Duration;

const REPORT_AFTER: Duration = Duration::from_secs(1);

/// Called with what the client waits for, such as "the masters 10.0.0.1:7000".
type Callback = Box<dyn Fn(&dyn fmt::Display) + Send + Sync>;

#[derive(Default)]
pub(crate) struct WaitReporter(Option<Callback>);

impl WaitReporter {
    pub fn with_callback(callback: impl Fn(&dyn fmt::Display) + Send + Sync + 'static) -> WaitReporter {
        WaitReporter(Some(Box::new(callback)))
    }

    /// Does `work`, and reports `what` if it takes long.
    pub fn report_if_slow<T>(
        &self,
        what: impl fmt::Display,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = T> {
        // Box the future: every request's future contains it, and would copy it on each move.
        let mut work = Box::pin(work);
        async move {
            let Some(callback) = &self.0 else { return work.await };
            match tokio::time::timeout(REPORT_AFTER, &mut work).await {
                Ok(done) => done,
                Err(_) => {
                    callback(&what);
                    work.await
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::watch;

    #[tokio::test]
    async fn a_long_wait_is_reported_while_it_lasts() {
        let (send, mut told) = watch::channel(String::new());
        let waits = WaitReporter::with_callback(move |what| drop(send.send_replace(what.to_string())));
        waits.report_if_slow("what is there", async {}).await;
        assert!(told.borrow().is_empty());
        // The second wait ends only after it was reported.
        waits.report_if_slow("a store", async { drop(told.changed().await) }).await;
        assert_eq!(*told.borrow(), "a store");
    }
}
