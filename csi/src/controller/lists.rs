//! Lists and watches objects that any user can have written. The library's own lists and watches fail as a whole if one object
//! cannot be parsed, and a user can cause that with `managedFields`: one claim would stop the controller for everybody.

use super::LOOK_EVERY;
use futures::AsyncReadExt;
use hyper::Request;
use kube::{Client, Resource};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::{RawValue, to_raw_value};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// A watch begins anew after this time, in case its connection is dead.
const WATCHED_FOR: Duration = Duration::from_secs(280);

/// A kind of object that the controller lists.
pub trait Kind: Resource<DynamicType = ()> + DeserializeOwned + Default {}
impl<K: Resource<DynamicType = ()> + DeserializeOwned + Default> Kind for K {}

/// A JSON object whose values are not parsed.
type Fields<'a> = BTreeMap<&'a str, &'a RawValue>;

#[derive(Deserialize)]
struct List<'a> {
    #[serde(borrow)]
    items: Option<Vec<Fields<'a>>>,
}

pub async fn read<K: Kind>(client: &Client, url: String) -> anyhow::Result<Vec<K>> {
    Ok(parse(&client.request_text(Request::get(url).body(vec![])?).await?)?)
}

fn parse<K: Kind>(list: &str) -> serde_json::Result<Vec<K>> {
    serde_json::from_str::<List>(list)?.items.into_iter().flatten().map(item).collect()
}

/// An object that cannot be parsed keeps its name and UID, so that it does not count as deleted.
fn item<K: Kind>(fields: Fields) -> serde_json::Result<K> {
    let mut metadata: Fields = serde_json::from_str(fields.get("metadata").map_or("{}", |raw| raw.get()))?;
    metadata.remove("managedFields");
    let (rest, mut fields) = (to_raw_value(&metadata)?, fields);
    fields.insert("metadata", &rest);
    serde_json::from_str(&serde_json::to_string(&fields)?).or_else(|error| {
        metadata.retain(|name, _| ["name", "namespace", "uid"].contains(name));
        let (names, mut object) = (serde_json::to_string(&metadata)?, K::default());
        tracing::warn!(%error, "cannot read this {}, so nothing is done for it: {names}", K::kind(&()));
        *object.meta_mut() = serde_json::from_str(&names)?;
        Ok(object)
    })
}

/// Wakes the controller whenever the API server sends anything about a list.
pub async fn watch(client: Client, url: String, wake: Arc<Notify>) {
    let url = format!("{url}{}watch=true", if url.contains('?') { '&' } else { '?' });
    let follow = async || {
        let mut changes = std::pin::pin!(client.request_stream(Request::get(&url).body(vec![])?).await?);
        let mut bytes = [0; 8192];
        while changes.read(&mut bytes).await? > 0 {
            wake.notify_one();
        }
        anyhow::Ok(())
    };
    loop {
        if let Ok(Err(error)) = tokio::time::timeout(WATCHED_FOR, follow()).await {
            tracing::debug!(url, %error, "a watch has ended");
        }
        tokio::time::sleep(LOOK_EVERY).await;
        // A new watch does not tell of what was deleted meanwhile.
        wake.notify_one();
    }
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
                {{"metadata": {{"uid": "1", "managedFields": [{{"time": "9999-12-31T23:59:59Z", "fieldsV1": {deep}}}]}}, "spec": {{}}}},
                {{"metadata": {{"uid": "2", "creationTimestamp": "never"}}, "spec": {{}}}}]}}"#
        );
        let claims: Vec<PersistentVolumeClaim> = parse(&list).unwrap();
        let found: Vec<_> =
            claims.iter().map(|claim| (claim.metadata.uid.as_deref(), claim.spec.is_some())).collect();
        assert_eq!(found, [(Some("1"), true), (Some("2"), false)]);
    }
}
