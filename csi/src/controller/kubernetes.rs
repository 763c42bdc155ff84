//! The controller's connection to the API server.

use super::lists::{self, Kind};
use crate::credential;
use anyhow::Context;
use k8s_openapi::api::core::v1::{
    Event, EventSource, Namespace, ObjectReference, PersistentVolume, PersistentVolumeClaim, Secret,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client, Resource};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::Notify;

/// Longer messages of events are cut.
const MESSAGE_BYTES_MAX: usize = 1024;

pub struct Kubernetes {
    client: Client,
    driver: String,
    steps_left: AtomicU64,
}

/// `None` if the object does not exist.
pub fn found<T>(result: kube::Result<T>) -> kube::Result<Option<T>> {
    match result {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

/// False if a request was refused because the object has changed or gone since it was listed.
pub fn is_unchanged<T>(result: kube::Result<T>) -> kube::Result<bool> {
    match result {
        Err(kube::Error::Api(status)) if status.is_conflict() || status.is_not_found() => Ok(false),
        result => result.map(|_| true),
    }
}

impl Kubernetes {
    pub async fn connect(driver: &str, crash_after: Option<u64>) -> anyhow::Result<Kubernetes> {
        let client = Client::try_default().await.context("find the API server")?;
        Ok(Kubernetes { client, driver: driver.into(), steps_left: crash_after.unwrap_or(u64::MAX).into() })
    }

    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// The namespace of the driver.
    pub fn namespace(&self) -> &str {
        self.client.default_namespace()
    }

    pub fn secrets(&self) -> Api<Secret> {
        Api::default_namespaced(self.client())
    }

    pub fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.client())
    }

    /// Differs among Kubernetes clusters, and stays when the driver is installed again.
    pub async fn cluster_uid(&self) -> anyhow::Result<String> {
        let system = Api::<Namespace>::all(self.client())
            .get("kube-system")
            .await
            .context("get namespace kube-system")?;
        system.metadata.uid.context("namespace kube-system has no UID")
    }

    pub async fn list<K: Kind>(&self) -> anyhow::Result<Vec<K>> {
        lists::read(&self.client, K::url_path(&(), None))
            .await
            .with_context(|| format!("list {}", K::plural(&())))
    }

    fn credentials_url(&self) -> String {
        format!("{}?fieldSelector=type%3D{}", Secret::url_path(&(), Some(self.namespace())), credential::KIND)
    }

    pub async fn credential_secrets(&self) -> anyhow::Result<Vec<Secret>> {
        lists::read(&self.client, self.credentials_url()).await.context("list secrets")
    }

    /// Wakes the controller whenever one of the lists changes.
    pub fn watch(&self, wake: &Arc<Notify>) {
        let everywhere =
            [PersistentVolumeClaim::url_path, PersistentVolume::url_path, StorageClass::url_path];
        for url in everywhere.map(|url_path| url_path(&(), None)).into_iter().chain([self.credentials_url()])
        {
            tokio::spawn(lists::watch(self.client(), url, wake.clone()));
        }
    }

    /// Logs a change that the controller has made.
    pub fn step(&self, subject: &str, what: &str) {
        tracing::info!("{subject}: {what}");
        if self.steps_left.fetch_sub(1, Relaxed) == 1 {
            std::process::exit(3);
        }
    }

    pub async fn inform(&self, object: &ObjectReference, reason: &str, message: &str) {
        self.add_event(object, "Normal", reason, message).await
    }

    pub async fn warn(&self, object: &ObjectReference, reason: &str, message: &str) {
        self.add_event(object, "Warning", reason, message).await
    }

    /// The library's recorder would merge events that differ only in their message.
    async fn add_event(&self, object: &ObjectReference, kind: &str, reason: &str, message: &str) {
        let now = Some(Time(Timestamp::now()));
        let event = Event {
            metadata: ObjectMeta { generate_name: Some("cairn-".into()), ..Default::default() },
            involved_object: object.clone(),
            type_: Some(kind.into()),
            reason: Some(reason.into()),
            message: Some(message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].into()),
            source: Some(EventSource { component: Some(self.driver.clone()), host: None }),
            first_timestamp: now.clone(),
            last_timestamp: now,
            count: Some(1),
            ..Default::default()
        };
        let events = Api::namespaced(self.client(), object.namespace.as_deref().unwrap_or("default"));
        if let Err(error) = events.create(&PostParams::default(), &event).await {
            tracing::warn!(%error, "cannot add an event");
        }
    }
}
