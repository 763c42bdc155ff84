//! Reads and watches objects that any user can have written. The library's own lists and watches fail as a
//! whole if one object cannot be parsed, and a user can cause that with `managedFields`: one claim would stop
//! the controller for everybody.

use super::POLL_INTERVAL;
use crate::api::IO_TIMEOUT;
use futures::{AsyncBufReadExt, TryStreamExt};
use hyper::Request;
use kube::{Client, Resource, ResourceExt};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::{RawValue, to_raw_value};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Number of objects in one answer.
const PAGE_SIZE: usize = 500;
/// The API server ends a watch after this time, so a longer silence means that its connection is dead.
const WATCH_TIMEOUT: Duration = Duration::from_secs(IO_TIMEOUT.as_secs() * 2 / 3);
/// A watch does not report a restore of the API server's database. So the list is read again after this time.
const RELIST_EVERY: Duration = Duration::from_secs(3600);

/// A kind of object that the controller lists.
pub trait Kind: Resource<DynamicType = ()> + DeserializeOwned + Default {}
impl<K: Resource<DynamicType = ()> + DeserializeOwned + Default> Kind for K {}

/// Identifies an object among those of its kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectKey {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
}

impl ObjectKey {
    pub fn of(object: &impl Resource) -> ObjectKey {
        ObjectKey { namespace: object.namespace().unwrap_or_default(), name: object.name_any() }
    }

    pub fn cluster_scoped(name: &str) -> ObjectKey {
        ObjectKey { namespace: String::new(), name: name.into() }
    }
}

/// An update from a watch.
pub enum ListChange<T> {
    /// The complete list, which replaces all known objects.
    Relisted(BTreeMap<ObjectKey, T>),
    /// The new state of one object; `None` if it was deleted.
    Updated(ObjectKey, Option<T>),
}

/// A JSON object whose values are not parsed.
type RawFields<'a> = BTreeMap<&'a str, &'a RawValue>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListPosition {
    resource_version: String,
    r#continue: String,
}

#[derive(Deserialize)]
struct ListPage<'a> {
    #[serde(default)]
    metadata: ListPosition,
    #[serde(borrow)]
    items: Option<Vec<RawFields<'a>>>,
}

#[derive(Deserialize)]
struct Event<'a> {
    r#type: &'a str,
    #[serde(borrow)]
    object: RawFields<'a>,
}

fn get_request(url: String) -> anyhow::Result<Request<Vec<u8>>> {
    // The library can decompress only the first event of a watch.
    Ok(Request::get(url).header("Accept-Encoding", "identity").body(vec![])?)
}

/// Fetches one object by a filtered list, which needs no `get` permission. The name is not escaped, so the
/// API server must have validated it.
pub async fn get<K: Kind + 'static>(client: &Client, key: &ObjectKey) -> anyhow::Result<Option<K>> {
    let namespace = Some(key.namespace.as_str()).filter(|namespace| !namespace.is_empty());
    let named = ObjectQuery::new(namespace, &format!("metadata.name%3D{}", key.name), Some);
    Ok(named.list(client).await?.into_values().next())
}

/// A query for objects of one kind, with a function that filters them and extracts the part to keep.
pub struct ObjectQuery<K, T> {
    url: String,
    extract: Box<dyn Fn(K) -> Option<T> + Send + Sync>,
}

impl<K: Kind, T> ObjectQuery<K, T> {
    /// `fields` is a URL-encoded field selector, or empty.
    pub fn new(
        namespace: Option<&str>,
        fields: &str,
        keep: impl Fn(K) -> Option<T> + Send + Sync + 'static,
    ) -> Self {
        ObjectQuery {
            url: format!("{}?fieldSelector={fields}", K::url_path(&(), namespace)),
            extract: Box::new(keep),
        }
    }

    pub async fn list(&self, client: &Client) -> anyhow::Result<BTreeMap<ObjectKey, T>> {
        Ok(self.list_with_version(client).await?.0)
    }

    async fn list_with_version(&self, client: &Client) -> anyhow::Result<(BTreeMap<ObjectKey, T>, String)> {
        let mut all = BTreeMap::new();
        let mut after = String::new();
        loop {
            // The continuation token is URL-safe, and needs no escaping.
            let text = client
                .request_text(get_request(format!("{}&limit={PAGE_SIZE}&continue={after}", self.url))?)
                .await?;
            let position = self.add_page(&text, &mut all)?;
            if position.r#continue.is_empty() {
                return Ok((all, position.resource_version));
            }
            after = position.r#continue;
        }
    }

    fn add_page(&self, text: &str, all: &mut BTreeMap<ObjectKey, T>) -> serde_json::Result<ListPosition> {
        let page: ListPage = serde_json::from_str(text)?;
        for fields in page.items.into_iter().flatten() {
            let object: K = parse_object(fields)?;
            let key = ObjectKey::of(&object);
            all.extend((self.extract)(object).map(|kept| (key, kept)));
        }
        Ok(page.metadata)
    }

    /// Passes the complete list, and then each change, to the callback. Never returns.
    pub async fn list_and_watch(self, client: Client, on_change: impl Fn(ListChange<T>)) {
        let mut known: Option<(String, Instant)> = None;
        loop {
            known.take_if(|(_, listed)| listed.elapsed() > RELIST_EVERY);
            let followed = match &mut known {
                Some((version, _)) => self.watch(&client, version, &on_change).await,
                None => self.list_with_version(&client).await.map(|(all, version)| {
                    on_change(ListChange::Relisted(all));
                    known = Some((version, Instant::now()));
                    true
                }),
            };
            match followed {
                Ok(true) => continue,
                Ok(false) => known = None,
                Err(error) => tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot watch {}; trying again",
                    K::plural(&())
                ),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Passes the changes after `version` to the callback, and advances `version`. Returns false if the API
    /// server no longer has these changes.
    async fn watch(
        &self,
        client: &Client,
        version: &mut String,
        on_change: &impl Fn(ListChange<T>),
    ) -> anyhow::Result<bool> {
        let url = &self.url;
        let seconds = WATCH_TIMEOUT.as_secs();
        let url = format!(
            "{url}&watch=true&allowWatchBookmarks=true&timeoutSeconds={seconds}&resourceVersion={version}"
        );
        let stream = match client.request_stream(get_request(url)?).await {
            Err(kube::Error::Api(_)) => return Ok(false),
            stream => stream?,
        };
        let mut lines = std::pin::pin!(stream.lines());
        while let Some(line) = lines.try_next().await? {
            let Event { r#type, object } = serde_json::from_str(&line)?;
            if r#type == "ERROR" {
                return Ok(false);
            }
            let object: K = parse_object(object)?;
            let key = ObjectKey::of(&object);
            let next = object.resource_version();
            match r#type {
                "BOOKMARK" => {}
                "DELETED" => on_change(ListChange::Updated(key, None)),
                _ => on_change(ListChange::Updated(key, (self.extract)(object))),
            }
            *version = next.unwrap_or(std::mem::take(version));
        }
        Ok(true)
    }
}

/// An object that cannot be parsed keeps its name and UID, so that it does not count as deleted.
fn parse_object<K: Kind>(fields: RawFields) -> serde_json::Result<K> {
    let mut metadata: RawFields = serde_json::from_str(fields.get("metadata").map_or("{}", |raw| raw.get()))?;
    metadata.remove("managedFields");
    let rest = to_raw_value(&metadata)?;
    let mut fields = fields;
    fields.insert("metadata", &rest);
    serde_json::from_str(&serde_json::to_string(&fields)?).or_else(|error| {
        metadata.retain(|name, _| ["name", "namespace", "uid", "resourceVersion"].contains(name));
        let names = serde_json::to_string(&metadata)?;
        let mut object = K::default();
        tracing::warn!(%error, "cannot read this {}, so nothing is done for it: {names}", K::kind(&()));
        *object.meta_mut() = serde_json::from_str(&names)?;
        Ok(object)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::PersistentVolumeClaim;

    #[test]
    fn no_object_spoils_a_list_or_disappears_from_it() {
        let deep = format!("{}{{}}{}", r#"{"f:a":"#.repeat(500), "}".repeat(500));
        let list = format!(
            r#"{{"items": [
                {{"metadata": {{"name": "a", "uid": "1", "managedFields": [{{"time": "9999-12-31T23:59:59Z", "fieldsV1": {deep}}}]}}, "spec": {{}}}},
                {{"metadata": {{"name": "b", "uid": "2", "creationTimestamp": "never"}}, "spec": {{}}}}]}}"#
        );
        let mut claims = BTreeMap::new();
        ObjectQuery::<PersistentVolumeClaim, _>::new(None, "", Some).add_page(&list, &mut claims).unwrap();
        let found: Vec<_> =
            claims.values().map(|claim| (claim.metadata.uid.as_deref(), claim.spec.is_some())).collect();
        assert_eq!(found, [(Some("1"), true), (Some("2"), false)]);
    }
}
