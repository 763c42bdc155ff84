//! The rounds of the controller: each plans for the volumes that have changed or still need something, and
//! starts their tasks.

use super::kubernetes::Kubernetes;
use super::objects::ObjectCache;
use super::plan::{self, Task};
use super::tasks::{PlannedTask, TaskRunner};
use super::volume::VolumeLayout;
use super::{Context, credentials};
use anyhow::Context as _;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of claims that get a warning event at a time while the cluster is unusable. Each event can
/// take a full request timeout.
const OUTAGE_EVENTS_MAX: usize = 8;

pub struct Reconciler {
    own_secret: String,
    /// The volumes that the next round looks at in any case.
    pending_volumes: BTreeSet<String>,
    outdated_secrets: BTreeSet<String>,
    /// The volumes whose claims have got a warning event about the current outage.
    warned_volumes: BTreeSet<String>,
}

impl Reconciler {
    pub fn new(own_secret: String) -> Reconciler {
        Reconciler {
            own_secret,
            pending_volumes: BTreeSet::new(),
            outdated_secrets: BTreeSet::new(),
            warned_volumes: BTreeSet::new(),
        }
    }

    fn take_changes(&mut self, objects: &mut ObjectCache) {
        let changes = objects.take_changes();
        self.pending_volumes.extend(changes.volumes);
        self.outdated_secrets.extend(changes.secrets);
    }

    pub async fn run_round(
        &mut self,
        context: &Context,
        objects: &mut ObjectCache,
        tasks: &mut TaskRunner,
    ) -> anyhow::Result<()> {
        let Context { kubernetes, cluster, layout } = context;
        tasks.begin_round();
        let mut attempts = BTreeMap::<String, Vec<_>>::new();
        for attempt in
            cluster.list_directory(&layout.attempts_dir()).await.context("list unfinished volumes")?
        {
            if let Some(name) = plan::volume_of_attempt(&attempt.0) {
                attempts.entry(name.into()).or_default().push(attempt.clone());
            }
        }
        self.take_changes(objects);
        self.pending_volumes.extend(attempts.keys().cloned());
        let mut planned = vec![];
        self.pending_volumes.retain(|name| {
            let view = plan::VolumeView {
                attempt_dirs: attempts.remove(name).unwrap_or_default(),
                ..objects.volume_view(name)
            };
            let found = plan::plan_for(name, &view, layout, kubernetes.namespace());
            let is_unsettled = !found.is_empty();
            planned
                .extend(found.into_iter().map(|task| PlannedTask { task, planned_from: Some(view.clone()) }));
            is_unsettled
        });
        self.outdated_secrets.retain(|name| {
            objects.secret(name).and_then(|secret| credentials::due_for_renewal(cluster, secret)).is_some()
        });
        let secrets = self.outdated_secrets.iter().filter_map(|name| objects.secret(name).cloned()).collect();
        let always = [Task::RenewCredentials { own: self.own_secret.clone(), secrets }, Task::PurgeDeleted];
        planned.extend(always.map(|task| PlannedTask { task, planned_from: None }));
        // Also aborts creations whose claim is gone, since their copy could run for hours.
        tasks.start(context, planned, |name| objects.claim_for(name).is_some());
        self.warned_volumes.clear();
        Ok(())
    }

    /// Adds one warning event to each pending claim, with the reason why the cluster is unusable.
    pub async fn report_outage(
        &mut self,
        why: &str,
        kubernetes: &Kubernetes,
        layout: &VolumeLayout,
        objects: &mut ObjectCache,
    ) {
        self.take_changes(objects);
        let event_target = |name: String| {
            let planned = plan::plan_for(&name, &objects.volume_view(&name), layout, kubernetes.namespace());
            Some((planned.iter().find(|task| matches!(task, Task::Create(_)))?.event_target()?, name))
        };
        let waiting: Vec<_> = (&self.pending_volumes - &self.warned_volumes)
            .into_iter()
            .filter_map(event_target)
            .take(OUTAGE_EVENTS_MAX)
            .collect();
        for ((claim, reason), name) in waiting {
            kubernetes
                .add_warning_event(&claim, reason, &format!("the driver cannot use its Cairn cluster: {why}"))
                .await;
            self.warned_volumes.insert(name);
        }
    }
}
