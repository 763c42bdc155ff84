//! The controller's connection to the API server.

use super::assignment::ClaimUser;
use super::lists::{self, Kind, ListChange, ObjectKey, ObjectQuery};
use super::objects::WatchEvent;
use super::plan::VolumeView;
use super::volume;
use crate::credential;
use anyhow::Context;
use k8s_openapi::api::core::v1::{
    Event, EventSource, Namespace, ObjectReference, PersistentVolume, PersistentVolumeClaim, Secret,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::mpsc::UnboundedSender;

/// Longer messages of events are cut.
const EVENT_MESSAGE_BYTES_MAX: usize = 1024;

pub struct Kubernetes {
    client: Client,
    driver: String,
    steps_until_crash: AtomicU64,
}

/// `None` if the object does not exist.
pub fn none_if_missing<T>(result: kube::Result<T>) -> kube::Result<Option<T>> {
    match result {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

/// False if a request was refused because the object has changed or gone since it was listed.
pub fn was_applied<T>(result: kube::Result<T>) -> kube::Result<bool> {
    match result {
        Err(kube::Error::Api(status)) if status.is_conflict() || status.is_not_found() => Ok(false),
        result => result.map(|_| true),
    }
}

fn keys<K: Kind>(objects: &[K]) -> BTreeSet<ObjectKey> {
    objects.iter().map(ObjectKey::of).collect()
}

impl Kubernetes {
    pub async fn connect(driver: &str, crash_after: Option<u64>) -> anyhow::Result<Kubernetes> {
        let client = crate::api::connect().await?;
        Ok(Kubernetes {
            client,
            driver: driver.into(),
            steps_until_crash: crash_after.unwrap_or(u64::MAX).into(),
        })
    }

    pub fn client(&self) -> Client {
        self.client.clone()
    }

    pub fn namespace(&self) -> &str {
        self.client.default_namespace()
    }

    pub fn secrets(&self) -> Api<Secret> {
        Api::default_namespaced(self.client())
    }

    pub fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.client())
    }

    /// An id that is unique to this Kubernetes cluster, and survives a reinstallation of the driver.
    pub async fn cluster_uid(&self) -> anyhow::Result<String> {
        let system = Api::<Namespace>::all(self.client())
            .get("kube-system")
            .await
            .context("get namespace kube-system")?;
        system.metadata.uid.context("namespace kube-system has no UID")
    }

    pub fn claims(&self, namespace: &str) -> Api<PersistentVolumeClaim> {
        Api::namespaced(self.client(), namespace)
    }

    /// Starts the watches, which send all relevant objects, and then their changes, to the channel.
    pub fn start_watches(&self, sender: &UnboundedSender<WatchEvent>, with_pods: bool) {
        fn whole<K>(object: K) -> Option<Box<K>> {
            Some(Box::new(object))
        }
        let driver = self.driver.clone();
        let credentials = format!("type%3D{}", credential::SECRET_TYPE);
        let own = move |volume: PersistentVolume| {
            let is_ours = volume.spec.as_ref()?.csi.as_ref()?.driver == driver;
            is_ours.then(|| Box::new(volume))
        };
        self.spawn_watch(ObjectQuery::new(None, "", own), WatchEvent::Volumes, sender);
        self.spawn_watch(ObjectQuery::new(None, "", whole), WatchEvent::Claims, sender);
        self.spawn_watch(ObjectQuery::new(None, "", whole), WatchEvent::Classes, sender);
        self.spawn_watch(
            ObjectQuery::new(Some(self.namespace()), &credentials, whole),
            WatchEvent::Secrets,
            sender,
        );
        if with_pods {
            self.spawn_watch(ClaimUser::selection(None), WatchEvent::Pods, sender)
        } else {
            drop(sender.send(WatchEvent::Pods(ListChange::Relisted(Default::default()))))
        }
    }

    fn spawn_watch<K: Kind + Send + 'static, T: Send + 'static>(
        &self,
        selection: ObjectQuery<K, T>,
        events: fn(ListChange<T>) -> WatchEvent,
        sender: &UnboundedSender<WatchEvent>,
    ) {
        let sender = sender.clone();
        // The receiver lives as long as the process.
        tokio::spawn(
            selection.list_and_watch(self.client(), move |change| drop(sender.send(events(change)))),
        );
    }

    async fn get_all<K: Kind + 'static>(&self, keys: BTreeSet<ObjectKey>) -> anyhow::Result<Vec<K>> {
        let mut all = vec![];
        for key in keys {
            let object = lists::get(&self.client, &key).await;
            all.extend(object.with_context(|| format!("get {} {}", K::kind(&()), key.name))?);
        }
        Ok(all)
    }

    /// Rereads a volume's objects from the API server. A directory counts as abandoned without a pending
    /// claim or a PersistentVolume, so claims are read first: if a claim is already bound, the later read is
    /// sure to find its PersistentVolume.
    pub async fn reread_view(&self, name: &str, old: VolumeView) -> anyhow::Result<VolumeView> {
        let mut claims: Vec<PersistentVolumeClaim> = self.get_all(keys(&old.claims)).await?;
        let is_own = |claim: &PersistentVolumeClaim| volume::name_for(claim).as_deref() == Some(name);
        if old.volumes.is_empty() && !old.claims.iter().any(is_own) {
            // Another controller may be provisioning a claim that no watch has reported yet.
            let name = Some(name.to_owned());
            let own = move |claim| Some(claim).filter(|claim| volume::name_for(claim) == name);
            let found = ObjectQuery::new(None, "", own).list(&self.client).await;
            claims.extend(found.context("list the claims")?.into_values());
        }
        let volumes: Vec<PersistentVolume> =
            self.get_all(&keys(&old.volumes) | &[ObjectKey::cluster_scoped(name)].into()).await?;
        let bound = BTreeSet::from_iter(volumes.iter().filter_map(volume::claim_key));
        claims.extend(self.get_all(&bound - &keys(&claims)).await?);
        let classes = self.get_all(keys(&old.classes)).await?;
        let secret = ObjectKey { namespace: self.namespace().into(), name: name.into() };
        let mut secrets: Vec<Secret> = self.get_all([secret].into()).await?;
        secrets.retain(|secret| secret.type_.as_deref() == Some(credential::SECRET_TYPE));
        Ok(VolumeView { claims, volumes, classes, secrets, ..old })
    }

    pub fn log_step(&self, subject: &str, what: &str) {
        tracing::info!("{subject}: {what}");
        if self.steps_until_crash.fetch_sub(1, Relaxed) == 1 {
            std::process::exit(3);
        }
    }

    pub async fn add_normal_event(&self, object: &ObjectReference, reason: &str, message: &str) {
        self.add_event(object, "Normal", reason, message).await
    }

    pub async fn add_warning_event(&self, object: &ObjectReference, reason: &str, message: &str) {
        self.add_event(object, "Warning", reason, message).await
    }

    /// Creates an event directly: kube's recorder would merge events that differ only in their message.
    async fn add_event(&self, object: &ObjectReference, kind: &str, reason: &str, message: &str) {
        let now = Some(Time(Timestamp::now()));
        let event = Event {
            metadata: ObjectMeta { generate_name: Some("cairn-".into()), ..Default::default() },
            involved_object: object.clone(),
            type_: Some(kind.into()),
            reason: Some(reason.into()),
            message: Some(message[..message.floor_char_boundary(EVENT_MESSAGE_BYTES_MAX)].into()),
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
