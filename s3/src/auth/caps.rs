//! Slows a request down to the cap of its S3 key. The bytes of bodies are paid for as they pass, so the caller
//! sees a slow link.

use crate::http::answer::Content;
use client::Client;
use common::ClientNumber;
use common::wire::caps::Meter;
use futures::{StreamExt, TryStreamExt};
use std::sync::{Arc, OnceLock};

/// Pays for one request. Clones share the S3 key, since a form names it only within its body.
#[derive(Clone)]
pub struct Payer(Arc<(Client, OnceLock<ClientNumber>)>);

impl Payer {
    pub fn new(client: Client) -> Payer {
        Payer(Arc::new((client, OnceLock::new())))
    }

    /// Waits until the key may make a request, whose bytes count from then on. The signature must be verified.
    pub async fn pay_request(&self, key: ClientNumber) {
        let (client, known) = &*self.0;
        client.admin().pay_for_s3_key(*known.get_or_init(|| key), Meter::Requests, 1).await;
    }

    pub async fn pay_bytes(&self, bytes: usize) {
        let (client, known) = &*self.0;
        if let Some(key) = known.get() {
            client.admin().pay_for_s3_key(*key, Meter::Bytes, bytes as u64).await;
        }
    }

    /// Pays for the data of an object before it is sent.
    pub fn pay_for(self, content: Content) -> Content {
        let Content::Stream(length, data) = content else { return content };
        let paid = data.and_then(move |part| {
            let payer = self.clone();
            async move {
                payer.pay_bytes(part.len()).await;
                Ok(part)
            }
        });
        Content::Stream(length, paid.boxed())
    }
}
