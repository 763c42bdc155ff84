//! The gateway's cache of the S3 keys. A stale cache refuses all requests, so a removed key stops working
//! everywhere.

use crate::http::error::{Kind, Result, quoted};
use client::Client;
use client::objects::S3Key;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

const FETCH_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between fetches, however many requests have unknown IDs.
const FETCH_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// If the cache is older than this, the gateway reports that it is not ready.
const READY_CACHE_AGE_MAX: Duration = Duration::from_secs(15);
/// If the cache is older than this, the gateway refuses all requests.
const CACHE_AGE_MAX: Duration = Duration::from_secs(30);
/// How long a request with an unknown ID waits for a new list.
const UNKNOWN_KEY_TIMEOUT: Duration = Duration::from_secs(5);
/// Only a prefix of an unknown ID is logged, because the user may have swapped ID and secret.
const LOGGED_ID_BYTES_MAX: usize = 6;

struct KeyList {
    by_id: BTreeMap<String, Arc<S3Key>>,
    /// When the fetch of this list began.
    fetched_at: Instant,
    fetch_error: Option<String>,
}

impl KeyList {
    async fn fetch(client: &Client) -> client::Result<KeyList> {
        let fetched_at = Instant::now();
        let by_id =
            client.admin().s3_keys().await?.into_iter().map(|key| (key.id.clone(), Arc::new(key))).collect();
        Ok(KeyList { by_id, fetched_at, fetch_error: None })
    }
}

pub struct KeyCache {
    list: watch::Sender<KeyList>,
    /// Triggers an early fetch.
    refresh_requested: Notify,
}

impl KeyCache {
    pub async fn fetch(client: &Client) -> client::Result<KeyCache> {
        Ok(KeyCache {
            list: watch::Sender::new(KeyList::fetch(client).await?),
            refresh_requested: Notify::new(),
        })
    }

    /// Keeps the list fresh, for ever.
    pub async fn refresh_forever(&self, client: &Client) {
        loop {
            sleep(FETCH_INTERVAL_MIN).await;
            let has_failed = self.list.borrow().fetch_error.is_some();
            let pause = if has_failed { Duration::from_secs(1) } else { FETCH_INTERVAL - FETCH_INTERVAL_MIN };
            let _ = timeout(pause, self.refresh_requested.notified()).await;
            match KeyList::fetch(client).await {
                Ok(list) => drop(self.list.send_replace(list)),
                Err(error) => {
                    if !has_failed {
                        tracing::warn!(%error, "cannot fetch the S3 keys; requests fail when they are 30 s old");
                    }
                    self.list.send_modify(|list| list.fetch_error = Some(error.to_string()));
                }
            }
        }
    }

    /// The S3 key with this ID. An unknown ID triggers a refresh, so that a new key works at once.
    pub async fn get(&self, id: &str) -> Result<Arc<S3Key>> {
        if let Some(key) = self.get_cached(id)? {
            return Ok(key);
        }
        let now = Instant::now();
        let mut lists = self.list.subscribe();
        self.refresh_requested.notify_one();
        let is_fresh =
            timeout(UNKNOWN_KEY_TIMEOUT, lists.wait_for(|list| list.fetched_at >= now)).await.is_ok();
        self.get_cached(id)?.ok_or_else(|| {
            if is_fresh {
                Kind::InvalidAccessKeyId.because(format!(
                "this gateway has no S3 key with this ID, which begins with {}; `cairn admin client list` \
                 shows the S3 keys",
                quoted(&id[..id.floor_char_boundary(LOGGED_ID_BYTES_MAX)])
            ))
            } else {
                Kind::ServiceUnavailable.because("the S3 key is not known, and the masters do not answer")
            }
        })
    }

    /// The S3 key with this access key ID, or else with this name.
    pub fn by_id_or_name(&self, text: &str) -> Option<Arc<S3Key>> {
        let keys = &self.list.borrow().by_id;
        keys.get(text).or_else(|| keys.values().find(|key| key.name == text)).cloned()
    }

    /// The S3 key with this ID, without waiting for a new list.
    pub fn get_cached(&self, id: &str) -> Result<Option<Arc<S3Key>>> {
        let list = self.list.borrow();
        if list.fetched_at.elapsed() > CACHE_AGE_MAX {
            // Unauthenticated callers see this message, so the cause is only in the log.
            return Err(Kind::ServiceUnavailable.because("the gateway cannot fetch the S3 keys; see its log"));
        }
        Ok(list.by_id.get(id).cloned())
    }

    pub fn why_not_ready(&self) -> Option<String> {
        let list = self.list.borrow();
        let age = list.fetched_at.elapsed();
        let cause = list.fetch_error.as_deref().unwrap_or("the masters do not answer");
        let is_old = list.fetch_error.is_some() || age > READY_CACHE_AGE_MAX;
        is_old.then(|| format!("the gateway's S3 keys are {} s old: {cause}", age.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{ClientNumber, Secret};

    #[tokio::test]
    async fn a_list_that_is_older_than_30_seconds_refuses_every_request() {
        let keys_of = |fetched_at| {
            let name = "name".into();
            let id = "known".into();
            let secret = Secret(vec![]);
            let key = S3Key { client: ClientNumber(1), name, id, secret, write: true };
            let list =
                KeyList { by_id: [(key.id.clone(), Arc::new(key))].into(), fetched_at, fetch_error: None };
            KeyCache { list: watch::Sender::new(list), refresh_requested: Notify::new() }
        };
        let old = keys_of(Instant::now() - Duration::from_millis(30_001));
        for id in ["known", "unknown"] {
            assert_eq!(old.get(id).await.unwrap_err().kind, Kind::ServiceUnavailable);
        }
        let fetched_at = Instant::now() - Duration::from_secs(29);
        let is_served = keys_of(fetched_at).get("known").await.is_ok();
        // On a busy machine, the last second can pass meanwhile.
        assert!(is_served || fetched_at.elapsed() > Duration::from_secs(30));
    }

    #[tokio::test]
    async fn a_secret_in_the_place_of_an_id_is_not_repeated() {
        let fetched_at = Instant::now() + Duration::from_secs(3600);
        let list = watch::Sender::new(KeyList { by_id: BTreeMap::new(), fetched_at, fetch_error: None });
        let error =
            KeyCache { list, refresh_requested: Notify::new() }.get("begins-hidden").await.unwrap_err();
        assert_eq!(error.kind, Kind::InvalidAccessKeyId);
        assert!(!error.message.contains("hidden"), "{error}");
    }
}
