//! The controller's copy of the objects of Kubernetes, which watches keep up to date. It knows which volumes
//! a change affects, so that a round looks only at those. The copy can be old, so it only suggests tasks.
//! There is no I/O here.

use super::assignment::ClaimUser;
use super::lists::{ListChange, ObjectKey};
use super::plan::VolumeView;
use super::{claims, volume};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Secret};
use k8s_openapi::api::storage::v1::StorageClass;
use std::collections::{BTreeMap, BTreeSet};

/// A change of one of the lists.
pub enum WatchEvent {
    Claims(ListChange<Box<PersistentVolumeClaim>>),
    /// Only the PersistentVolumes of this driver.
    Volumes(ListChange<Box<PersistentVolume>>),
    Classes(ListChange<Box<StorageClass>>),
    /// Only the Secrets that contain credentials.
    Secrets(ListChange<Box<Secret>>),
    Pods(ListChange<ClaimUser>),
    /// The masters or their authorities have changed, or have been reached for the first time.
    Cluster,
}

/// The objects of one kind.
struct ObjectTable<T> {
    objects: BTreeMap<ObjectKey, T>,
    is_listed: bool,
}

struct ChangedObject<T> {
    key: ObjectKey,
    old: Option<T>,
}

impl<T> Default for ObjectTable<T> {
    fn default() -> Self {
        ObjectTable { objects: BTreeMap::new(), is_listed: false }
    }
}

impl<T: PartialEq> ObjectTable<T> {
    fn apply(&mut self, change: ListChange<T>) -> Vec<ChangedObject<T>> {
        let mut differences = vec![];
        match change {
            ListChange::Updated(key, Some(new)) => {
                differences.push(ChangedObject { old: self.objects.insert(key.clone(), new), key })
            }
            ListChange::Updated(key, None) => {
                differences.push(ChangedObject { old: self.objects.remove(&key), key })
            }
            ListChange::Relisted(all) => {
                let mut before = std::mem::replace(&mut self.objects, all);
                differences.extend(
                    self.objects
                        .keys()
                        .map(|key| ChangedObject { key: key.clone(), old: before.remove(key) }),
                );
                differences
                    .extend(before.into_iter().map(|(key, old)| ChangedObject { key, old: Some(old) }));
                self.is_listed = true;
            }
        }
        differences.retain(|ChangedObject { key, old }| self.objects.get(key) != old.as_ref());
        differences
    }
}

/// For each value of `K`, the objects that refer to it.
#[derive(Default)]
struct ReverseIndex<K>(BTreeSet<(K, ObjectKey)>);

impl<K: Clone + Ord> ReverseIndex<K> {
    fn replace(&mut self, object: &ObjectKey, old: &[K], new: &[K]) {
        for value in old {
            self.0.remove(&(value.clone(), object.clone()));
        }
        self.0.extend(new.iter().map(|value| (value.clone(), object.clone())));
    }

    fn get(&self, value: K) -> impl Iterator<Item = &ObjectKey> {
        let from = self.0.range((value.clone(), ObjectKey::default())..);
        from.take_while(move |(other, _)| *other == value).map(|(_, object)| object)
    }
}

/// What has changed since the last round.
#[derive(Debug, Default, PartialEq)]
pub struct ChangedNames {
    /// The names of volumes, which need not exist.
    pub volumes: BTreeSet<String>,
    pub secrets: BTreeSet<String>,
}

#[derive(Default)]
pub struct ObjectCache {
    driver: String,
    /// The driver's namespace, which contains the Secrets.
    namespace: String,
    claims: ObjectTable<Box<PersistentVolumeClaim>>,
    volumes: ObjectTable<Box<PersistentVolume>>,
    classes: ObjectTable<Box<StorageClass>>,
    secrets: ObjectTable<Box<Secret>>,
    pods: ObjectTable<ClaimUser>,
    claims_by_volume: ReverseIndex<String>,
    pods_by_claim: ReverseIndex<ObjectKey>,
    changes: ChangedNames,
}

/// The names of the volumes that a claim would get, or is bound to.
fn volumes_of(claim: &PersistentVolumeClaim) -> Vec<String> {
    volume::name_for(claim).into_iter().chain(claims::bound_volume(claim).map(String::from)).collect()
}

impl ObjectCache {
    pub fn new(driver: &str, namespace: &str) -> ObjectCache {
        ObjectCache { driver: driver.into(), namespace: namespace.into(), ..ObjectCache::default() }
    }

    /// Whether all lists have been read.
    pub fn is_synced(&self) -> bool {
        let ObjectCache { claims, volumes, classes, secrets, pods: users, .. } = self;
        claims.is_listed && volumes.is_listed && classes.is_listed && secrets.is_listed && users.is_listed
    }

    pub fn on_event(&mut self, events: WatchEvent) {
        match events {
            WatchEvent::Claims(change) => {
                self.claims.apply(change).into_iter().for_each(|claim| self.on_claim(claim))
            }
            WatchEvent::Volumes(change) => self
                .changes
                .volumes
                .extend(self.volumes.apply(change).into_iter().map(|volume| volume.key.name)),
            WatchEvent::Classes(change) => {
                if !self.classes.apply(change).is_empty() {
                    self.mark_waiting_claims_changed();
                }
            }
            WatchEvent::Secrets(change) => {
                for ChangedObject { key, .. } in self.secrets.apply(change) {
                    self.changes.secrets.insert(key.name.clone());
                    self.mark_changed_if_ours(key.name);
                }
            }
            WatchEvent::Pods(change) => {
                self.pods.apply(change).into_iter().for_each(|user| self.on_pod(user))
            }
            WatchEvent::Cluster => {
                self.changes.secrets.extend(self.secrets.objects.keys().map(|key| key.name.clone()))
            }
        }
    }

    fn mark_changed_if_ours(&mut self, volume: String) {
        if self.volumes.objects.contains_key(&ObjectKey::cluster_scoped(&volume)) {
            self.changes.volumes.insert(volume);
        }
    }

    fn mark_waiting_claims_changed(&mut self) {
        let waiting = self.claims.objects.values().filter(|claim| claims::needs_volume(claim));
        let ours = waiting.filter(|claim| claims::names_provisioner(claim, &self.driver));
        self.changes.volumes.extend(ours.filter_map(|claim| volume::name_for(claim)));
    }

    fn on_claim(&mut self, ChangedObject { key, old }: ChangedObject<Box<PersistentVolumeClaim>>) {
        let versions = [old.as_deref(), self.claims.objects.get(&key).map(|claim| &**claim)];
        let [before, now] = versions.map(|claim| claim.map(volumes_of).unwrap_or_default());
        self.claims_by_volume.replace(&key, &before, &now);
        let is_ours =
            versions.into_iter().flatten().any(|claim| claims::names_provisioner(claim, &self.driver));
        let source = versions.into_iter().flatten().find_map(claims::source_key);
        if is_ours {
            self.changes.volumes.extend(before.into_iter().chain(now))
        } else {
            before.into_iter().chain(now).for_each(|volume| self.mark_changed_if_ours(volume))
        }
        source.iter().for_each(|source| self.mark_volume_changed(source));
    }

    fn mark_volume_changed(&mut self, claim: &ObjectKey) {
        if let Some(volume) = self.claims.objects.get(claim).and_then(|claim| claims::bound_volume(claim)) {
            self.mark_changed_if_ours(volume.into());
        }
    }

    fn on_pod(&mut self, ChangedObject { key, old }: ChangedObject<ClaimUser>) {
        let [before, now] = [old.as_ref(), self.pods.objects.get(&key)]
            .map(|user| user.map(ClaimUser::claims).unwrap_or_default());
        self.pods_by_claim.replace(&key, &before, &now);
        before.iter().chain(&now).for_each(|claim| self.mark_volume_changed(claim));
    }

    pub fn has_changes(&self) -> bool {
        self.changes != ChangedNames::default()
    }

    pub fn take_changes(&mut self) -> ChangedNames {
        std::mem::take(&mut self.changes)
    }

    pub fn volume_count(&self) -> usize {
        self.volumes.objects.len()
    }

    pub fn secret(&self, name: &str) -> Option<&Secret> {
        self.secrets
            .objects
            .get(&ObjectKey { namespace: self.namespace.clone(), name: name.into() })
            .map(|secret| &**secret)
    }

    /// The claim that would get a volume of this name.
    pub fn claim_for(&self, name: &str) -> Option<&PersistentVolumeClaim> {
        let mut all = self.claims_by_volume.get(name.into()).map(|key| &*self.claims.objects[key]);
        all.find(|claim| volume::name_for(claim).as_deref() == Some(name))
    }

    /// The objects on which the tasks for one volume depend.
    pub fn volume_view(&self, name: &str) -> VolumeView {
        let volume = |name: &str| {
            self.volumes.objects.get(&ObjectKey::cluster_scoped(name)).map(|volume| (**volume).clone())
        };
        let own = volume(name);
        let waiting = self.claim_for(name).filter(|claim| claims::needs_volume(claim));
        let bound = own.as_ref().and_then(volume::claim_key);
        let source = waiting.and_then(claims::source_key);
        let clones = bound
            .iter()
            .filter_map(|key| self.claims.objects.get(key))
            .flat_map(|claim| claims::clones_of(claim));
        let related = clones.chain([name.into()]).flat_map(|name| self.claims_by_volume.get(name));
        let keys: BTreeSet<&ObjectKey> = related.chain(&bound).chain(&source).collect();
        let source = source.as_ref().and_then(|key| claims::bound_volume(self.claims.objects.get(key)?));
        let class = waiting
            .and_then(claims::class_name)
            .and_then(|name| self.classes.objects.get(&ObjectKey::cluster_scoped(name)));
        let users = bound.iter().flat_map(|claim| self.pods_by_claim.get(claim.clone()));
        VolumeView {
            attempt_dirs: vec![],
            claims: keys.iter().filter_map(|key| Some((**self.claims.objects.get(key)?).clone())).collect(),
            volumes: own
                .into_iter()
                .chain(source.filter(|source| *source != name).and_then(volume))
                .collect(),
            classes: class.map(|class| (**class).clone()).into_iter().collect(),
            secrets: self.secret(name).cloned().into_iter().collect(),
            pods: users.map(|key| self.pods.objects[key].clone()).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn name(number: u32) -> String {
        format!("pvc-00000000-0000-0000-0000-{number:012}")
    }

    fn claim(number: u32, driver: &str, label: &str) -> (ObjectKey, Box<PersistentVolumeClaim>) {
        let metadata = json!({"name": format!("c{number}"), "namespace": "ann", "uid": name(number)[4..],
            "labels": {"n": label}, "annotations": {claims::PROVISIONER_ANNOTATION: driver}});
        let claim: Box<PersistentVolumeClaim> =
            from_value(json!({"metadata": metadata, "spec": {}})).unwrap();
        (ObjectKey::of(&*claim), claim)
    }

    #[test]
    fn a_change_concerns_only_its_own_volume_and_that_of_a_foreign_claim_none() {
        let mut objects = ObjectCache::new("cairn.csi", "cairn");
        let all =
            |count| (0..count).map(|number| claim(number, ["cairn.csi", "other"][number as usize % 2], ""));
        let mut changed = |change| {
            objects.on_event(WatchEvent::Claims(change));
            Vec::from_iter(objects.take_changes().volumes)
        };
        assert_eq!(changed(ListChange::Relisted(all(100).collect())).len(), 50);
        assert_eq!(
            changed(ListChange::Relisted(all(98).collect())),
            [name(98)],
            "a new list counts only where it differs"
        );
        let one = |(key, claim)| ListChange::Updated(key, Some(claim));
        assert_eq!(changed(one(claim(1, "other", "x"))), [""; 0]);
        assert_eq!(changed(one(claim(2, "cairn.csi", "x"))), [name(2)]);
        assert_eq!(objects.volume_view(&name(2)).claims, [*claim(2, "cairn.csi", "x").1]);
        assert!(objects.claim_for(&name(98)).is_none());
    }
}
