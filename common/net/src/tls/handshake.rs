//! Server-side TLS handshakes. Each takes a third of a millisecond of CPU time, so a thousand clients connecting
//! at once would stall a server. Stores therefore run them on a thread pool, and masters in the turns of their gate.

use crate::{Tls, TlsError};
use futures::future::BoxFuture;
use std::sync::{Arc, LazyLock};
use tokio::sync::Semaphore;

/// Limits the number of concurrent handshake computations.
static PERMITS: LazyLock<Arc<Semaphore>> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Arc::new(Semaphore::new((cores / 2).max(2)))
});

/// A connection after a step of its handshake.
pub struct HandshakeStep {
    pub tls: Tls,
    pub to_send: Vec<u8>,
    /// Received bytes that were not consumed: an incomplete record.
    pub unconsumed: Vec<u8>,
    pub is_complete: bool,
}

/// Runs a CPU-intensive step of a server's handshake on the blocking pool. `hung_up` is checked just before,
/// to skip callers that have disconnected.
///
/// # Errors
/// The error comes with the TLS alert to send before closing the connection.
pub async fn serve_handshake(
    tls: Tls,
    received: Vec<u8>,
    hung_up: impl FnMut() -> bool + Send + 'static,
) -> Result<HandshakeStep, (TlsError, Vec<u8>)> {
    step_on_pool(tls, received, Box::new(hung_up)).await
}

/// Like `serve_handshake`, on this thread.
pub(crate) fn step_server(
    mut tls: Tls,
    mut received: Vec<u8>,
    has_hung_up: bool,
) -> Result<HandshakeStep, (TlsError, Vec<u8>)> {
    if has_hung_up {
        return Err((TlsError::Broken("the caller has hung up".into()), vec![]));
    }
    let mut send = vec![];
    match tls.step_handshake(&mut received, &mut send) {
        Ok((taken, is_complete)) => {
            received.drain(..taken);
            Ok(HandshakeStep { tls, to_send: send, unconsumed: received, is_complete })
        }
        Err(error) => Err((error, send)),
    }
}

fn step_on_pool(
    tls: Tls,
    received: Vec<u8>,
    mut hung_up: Box<dyn FnMut() -> bool + Send>,
) -> BoxFuture<'static, Result<HandshakeStep, (TlsError, Vec<u8>)>> {
    Box::pin(async move {
        let broken = |text: &str| (TlsError::Broken(text.into()), vec![]);
        let permit = PERMITS.clone().acquire_owned().await.map_err(|_| broken("the process ends"))?;
        let compute = move || {
            let _permit = permit;
            step_server(tls, received, hung_up())
        };
        crate::task::spawn_blocking(compute).await.map_err(|_| broken("the process ends"))?
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Credential, Expected};
    use common::{ClusterId, Principal};

    #[tokio::test]
    async fn a_handshake_is_computed_only_for_a_caller_that_waits() {
        let (file, _) = Authority::new().credential(ClusterId(1), &[], Principal::Master(1));
        let master = Credential::of(&file).unwrap().unwrap();
        let serving = || Tls::server(&master).unwrap();
        let mut caller = Tls::client(&master, Expected::Master).unwrap();
        let mut hello = vec![];
        caller.step_handshake(&mut [], &mut hello).unwrap();

        let gone = serve_handshake(serving(), hello.clone(), || true).await;
        assert_eq!(gone.err(), Some((TlsError::Broken("the caller has hung up".into()), vec![])));

        let mut first = serve_handshake(serving(), hello, || false).await.ok().unwrap();
        assert!(!first.is_complete && first.unconsumed.is_empty());
        let mut finish = vec![];
        assert!(caller.step_handshake(&mut first.to_send, &mut finish).unwrap().1);
        finish.push(TLS_DATA);
        let last = serve_handshake(first.tls, finish, || false).await.ok().unwrap();
        assert!(last.is_complete);
        assert_eq!((last.to_send, last.unconsumed), (vec![], vec![TLS_DATA]));

        let error =
            serve_handshake(serving(), b"CRN, which is no TLS".to_vec(), || false).await.err().unwrap();
        assert!(matches!(error, (TlsError::Broken(_), alert) if !alert.is_empty()));
    }

    /// First byte of a record with data.
    const TLS_DATA: u8 = 0x17;
}
