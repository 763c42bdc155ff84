//! Runs the controller's tasks concurrently, reports their failures, and retries them with backoff.

use super::plan::{self, Task, VolumeView};
use super::{Context, assignment, creation, credentials, deletion, growth};
use std::collections::BTreeMap;
use std::mem::Discriminant;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};

/// Initial and maximum backoff after a failure. The backoff doubles each time.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The longest pause after a copy has failed.
const COPY_BACKOFF_MAX: Duration = Duration::from_secs(1800);
/// An unchanged error is reported again after this time, since Kubernetes keeps events for an hour only.
const REPEAT_ERROR_EVERY: Duration = Duration::from_secs(1200);
/// How many tasks run at once. Copies have their own limit, since they can take hours.
const TASKS_MAX: usize = 16;
const COPY_TASKS_MAX: usize = 4;
/// Limit of concurrent copies per namespace, so that other namespaces do not starve.
const NAMESPACE_COPIES_MAX: usize = 2;

pub struct PlannedTask {
    pub task: Task,
    /// The cached objects from which the task was planned, if they must be reread before it runs.
    pub planned_from: Option<VolumeView>,
}

#[derive(Clone)]
struct TaskFailure {
    task_kind: Discriminant<Task>,
    /// The error. Empty if the task proved unnecessary, because it was planned from stale objects.
    error: String,
    reported_at: Instant,
    backoff: Duration,
    retry_at: Instant,
}

struct RunningTask {
    task: AbortHandle,
    is_creation: bool,
    copy_namespace: Option<String>,
    /// Whether the task's success triggers a round. False for a task that every round starts, unless it has
    /// missed a round.
    triggers_round: bool,
}

pub struct TaskRunner {
    join_set: JoinSet<Option<TaskFailure>>,
    running: BTreeMap<String, RunningTask>,
    failures: BTreeMap<String, TaskFailure>,
    task_slots: Arc<Semaphore>,
    copy_slots: Arc<Semaphore>,
}

impl TaskRunner {
    pub fn new() -> TaskRunner {
        let [slots, copy_slots] = [TASKS_MAX, COPY_TASKS_MAX].map(|count| Arc::new(Semaphore::new(count)));
        TaskRunner {
            join_set: JoinSet::new(),
            running: BTreeMap::new(),
            failures: BTreeMap::new(),
            task_slots: slots,
            copy_slots,
        }
    }

    /// The number of tasks whose last attempt has failed.
    pub fn failing_count(&self) -> usize {
        self.failures.values().filter(|failure| !failure.error.is_empty()).count()
    }

    /// Waits until a round is due: a finished task triggers one, a retry is due, or a minute has passed.
    pub async fn wait_for_trigger(&mut self) {
        loop {
            let waiting = self.failures.iter().filter(|(subject, _)| !self.running.contains_key(*subject));
            let retry_at =
                waiting.map(|(_, failure)| failure.retry_at).fold(Instant::now() + BACKOFF_MAX, Instant::min);
            tokio::select! {
                Some(ended) = self.join_set.join_next_with_id() => if self.on_task_end(ended) { return },
                () = tokio::time::sleep_until(retry_at.into()) => return,
            }
        }
    }

    /// Records a task's result. Returns whether it triggers a round.
    fn on_task_end(&mut self, ended: Result<(Id, Option<TaskFailure>), JoinError>) -> bool {
        let (id, failure) = ended.unwrap_or_else(|aborted| (aborted.id(), None));
        let found = self.running.extract_if(.., |_, running| running.task.id() == id).next();
        let (subject, running) = found.expect("each task is listed");
        let triggers_round = running.triggers_round
            && failure.as_ref().is_none_or(|failure| failure.error.is_empty())
            || running.copy_namespace.is_some();
        match failure {
            Some(failure) => self.failures.insert(subject, failure),
            None => self.failures.remove(&subject),
        };
        triggers_round
    }

    /// Collects finished tasks. Tasks that finish between this call and `start` still count as running, since
    /// the round's list of unfinished directories may miss their changes.
    pub fn begin_round(&mut self) {
        while let Some(ended) = self.join_set.try_join_next_with_id() {
            self.on_task_end(ended);
        }
    }

    /// Starts the tasks whose subjects are neither running nor backing off. Aborts creations whose claim is
    /// gone.
    pub fn start(&mut self, context: &Context, planned: Vec<PlannedTask>, has_claim: impl Fn(&str) -> bool) {
        for (subject, running) in &mut self.running {
            running.triggers_round = true;
            if running.is_creation && !has_claim(subject) {
                running.task.abort();
            }
        }
        let mut failures = std::mem::take(&mut self.failures);
        for PlannedTask { task, planned_from } in planned {
            let subject = task.subject().to_owned();
            let last = failures.remove(&subject).filter(|last| match &task {
                Task::Refuse { why, .. } if !last.error.is_empty() => *why == last.error,
                task => std::mem::discriminant(task) == last.task_kind,
            });
            self.failures.extend(last.clone().map(|last| (subject.clone(), last)));
            // Do not sweep a directory while a running creation may still give it a PersistentVolume.
            let is_created = |name: &str| self.running.get(name).is_some_and(|running| running.is_creation);
            if self.running.contains_key(&subject)
                || matches!(task, Task::RemoveAttempt { .. }) && task.volume_name().is_some_and(is_created)
                || last.as_ref().is_some_and(|last| Instant::now() < last.retry_at)
            {
                continue;
            }
            let copy_namespace = task.copy_namespace();
            let is_copy = task.copy_namespace().is_some();
            let alike = self.running.values().filter(|running| running.copy_namespace == copy_namespace);
            if is_copy && alike.count() >= NAMESPACE_COPIES_MAX {
                // Postpone the retry, which would otherwise stay due and trigger rounds in a busy loop.
                self.failures.entry(subject).and_modify(|last| last.retry_at = Instant::now() + BACKOFF_MAX);
                continue;
            }
            let is_creation = matches!(task, Task::Create(_));
            let triggers_round = !matches!(task, Task::RenewCredentials { .. } | Task::PurgeDeleted);
            let context = context.clone();
            let slots = if is_copy { &self.copy_slots } else { &self.task_slots }.clone();
            let task = self.join_set.spawn(async move {
                let _slot = slots.acquire().await;
                run_and_report(&context, PlannedTask { task, planned_from }, last).await
            });
            self.running.insert(subject, RunningTask { task, is_creation, copy_namespace, triggers_round });
        }
    }
}

/// Rereads the task's objects, and runs the task if it is still needed. Returns whether it ran.
async fn perform_if_needed(
    context: &Context,
    task: &Task,
    planned_from: Option<VolumeView>,
) -> anyhow::Result<bool> {
    let (Some(planned_from), Some(name)) = (planned_from, task.volume_name()) else {
        return perform(context, task).await.map(|()| true);
    };
    let view = context.kubernetes.reread_view(name, planned_from).await?;
    let is_same = |now: &Task| {
        now.subject() == task.subject() && std::mem::discriminant(now) == std::mem::discriminant(task)
    };
    let fresh = plan::plan_for(name, &view, &context.layout, context.kubernetes.namespace())
        .into_iter()
        .find(is_same);
    match fresh {
        Some(task) => perform(context, &task).await.map(|()| true),
        None => Ok(false),
    }
}

async fn perform(context: &Context, task: &Task) -> anyhow::Result<()> {
    match task {
        Task::Create(request) => creation::create_volume(context, request).await,
        Task::Refuse { why, .. } => Err(anyhow::anyhow!("{why}")),
        Task::MoveIntoPlace { attempt, volume } => creation::move_into_place(context, attempt, volume).await,
        Task::RemoveAttempt { attempt } => creation::remove_attempt(context, attempt).await,
        Task::UnprotectSource { claim, .. } => creation::unprotect_source(context, claim).await,
        Task::AssignNode { volume, secret } => assignment::assign_to_node(context, volume, secret).await,
        Task::AddFinalizer(volume) => deletion::add_finalizer(context, &volume.object).await,
        Task::IssueCredential(volume) => credentials::issue_credential(context, volume).await,
        Task::Grow { volume, claim, size } => growth::expand_volume(context, volume, claim, size).await,
        Task::Delete(volume) => deletion::delete_volume(context, volume).await,
        Task::RemoveFinalizer(volume) => deletion::remove_finalizer(context, &volume.object).await,
        Task::RenewCredentials { own, secrets } => credentials::renew_all(context, own, secrets).await,
        Task::PurgeDeleted => deletion::purge_deleted(context).await,
    }
}

async fn run_and_report(
    context: &Context,
    PlannedTask { task, planned_from }: PlannedTask,
    last: Option<TaskFailure>,
) -> Option<TaskFailure> {
    let why = match perform_if_needed(context, &task, planned_from).await {
        Ok(true) => return None,
        Ok(false) => String::new(),
        Err(error) => format!("{error:#}"),
    };
    let mut reported_at = last
        .as_ref()
        .filter(|last| last.error == why && last.reported_at.elapsed() < REPEAT_ERROR_EVERY)
        .map(|last| last.reported_at);
    if reported_at.is_none() && !why.is_empty() {
        tracing::warn!(subject = task.subject(), why, "a task has failed; it will be repeated");
        if let Some((object, reason)) = task.event_target() {
            context.kubernetes.add_warning_event(&object, reason, &why).await;
        }
    }
    let longest = if task.copy_namespace().is_some() { COPY_BACKOFF_MAX } else { BACKOFF_MAX };
    let backoff = match task {
        // Only a change of objects can help, and that starts a round.
        Task::Refuse { .. } if !why.is_empty() => BACKOFF_MAX,
        _ => last.map_or(BACKOFF_MIN, |last| (2 * last.backoff).min(longest)),
    };
    let kind = std::mem::discriminant(&task);
    let reported_at = *reported_at.get_or_insert_with(Instant::now);
    Some(TaskFailure {
        task_kind: kind,
        error: why,
        reported_at,
        backoff,
        retry_at: Instant::now() + backoff,
    })
}
