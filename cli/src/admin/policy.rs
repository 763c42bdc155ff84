//! `cairn admin policy`.

use crate::admin::strips;
use crate::args::{DAY_MS, ErasureArg};
use crate::support::output::{format_age, format_bytes, notice, plural, print_json, printable};
use anyhow::Context;
use client::{Client, Code, ColdPolicy, ErasurePolicy, ErasureReport, Policy, PolicySetting, SpaceLack};
use common::Feature;
use common::wire::space::label_allows;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// Default time without a change after which a file is cold.
const COLD_AFTER_DEFAULT_MS: u64 = 7 * DAY_MS;

/// The settings that the command line names.
pub struct PolicyChange {
    /// The settings for new files.
    pub new_files: Policy,
    pub erasure: Option<ErasureArg>,
    pub cold_label: Option<String>,
    /// Time without a change after which a file is cold.
    pub cold_after_ms: Option<u64>,
    /// Whether all settings of the directory are removed.
    pub inherit: bool,
    /// Whether the replication and the label also apply to existing files.
    pub apply_to_existing: bool,
}

impl PolicyChange {
    /// The policy for new files that is to be set. An empty one removes that of the directory.
    fn proposed(&self) -> Option<Policy> {
        (self.inherit || self.new_files != Policy::default()).then(|| self.new_files.clone())
    }

    /// The settings to send. The cold label comes first: an erasure code is checked against it, and
    /// `set_one_by_one` can undo no other setting.
    async fn settings(&self, client: &Client, dir: &[u8]) -> client::Result<Vec<PolicySetting>> {
        let mut settings = vec![];
        if self.cold_label.is_some() || self.inherit {
            let before_ms = cold_policy(client, dir).await?.map(|before| before.unchanged_ms);
            let unchanged_ms = self.cold_after_ms.or(before_ms).unwrap_or(COLD_AFTER_DEFAULT_MS);
            let wanted = self.cold_label.clone().map(|label| ColdPolicy { label, unchanged_ms });
            if wanted.is_some() || before_ms.is_some() {
                settings.push(PolicySetting::Cold(wanted));
            }
        }
        settings.extend(self.proposed().map(PolicySetting::NewFiles));

        if self.erasure.is_some() || self.inherit {
            let before = strips::fetch_report(client, dir).await?.and_then(|report| report.policy);
            let wanted = self.erasure.map(|erasure| erasure_policy(erasure, self.cold_after_ms, before));
            if wanted.is_some() || before.is_some() {
                settings.push(PolicySetting::Erasure(wanted));
            }
        }
        if self.inherit && count_lifecycle_rules(client, dir).await? > 0 {
            settings.push(PolicySetting::NoLifecycle);
        }
        Ok(settings)
    }
}

/// The effective settings of a directory.
struct EffectivePolicy {
    new_files: Policy,
    /// `None` if the masters are too old, or this client is no administrator.
    erasure: Option<ErasureReport>,
    cold: Option<ColdPolicy>,
    /// The number of lifecycle rules of this directory itself.
    rule_count: usize,
    /// The number of existing files to which `--existing` has just applied the policy.
    updated_files: Option<u64>,
}

pub async fn show_or_set(
    client: &Client,
    dir: &[u8],
    change: PolicyChange,
    json: bool,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        change.erasure != Some(ErasureArg::Off)
            || change.cold_after_ms.is_none()
            || change.cold_label.is_some(),
        "`--erasure off` takes effect at once: leave out --after"
    );
    let existing = change.apply_to_existing;
    if existing {
        check_space(client, dir, change.proposed()).await?;
    }

    let wanted = change.settings(client, dir).await?;
    let is_changed = !wanted.is_empty();
    if wanted.len() > 1 && client.admin().status().await?.has(Feature::AtomicPolicies) {
        let set = client.admin().set_policies(dir, wanted).await;
        set.with_context(|| format!("change the policy of {}", printable(dir)))?;
    } else {
        set_one_by_one(client, dir, &wanted).await?;
    }
    if is_changed && !json {
        println!("changed the policy of {}", printable(dir));
    }

    let mut settings = EffectivePolicy {
        new_files: client.admin().policy(dir).await?,
        erasure: strips::fetch_report(client, dir).await?,
        cold: cold_policy(client, dir).await?.filter(|cold| !cold.label.is_empty()),
        rule_count: count_lifecycle_rules(client, dir).await?,
        updated_files: None,
    };
    if existing {
        let applied = client.admin().apply_policy_to_existing(dir).await.map_err(|error| match error {
            // The general text of this code speaks of a queue.
            client::Error::Refused(refusal) if refusal.code == Code::Busy => anyhow::anyhow!(refusal.about),
            error => error.into(),
        });
        let what =
            || format!("give the files below {} their policy, which new files already get", printable(dir));
        settings.updated_files = Some(applied.with_context(what)?);
        if settings.new_files.replication == Some(1) {
            notice(format_args!(
                "existing data that has several replicas keeps two of them; a copy of a file gets one"
            ));
        }
    }
    show(dir, &settings, json);
    if is_changed || existing {
        let warned = warn_of_single_racks(client, dir, &settings).await;
        warned.context("the policy is in effect, but the racks of its labels could not be checked")?;
    }
    let Some(ErasureReport { policy: Some(ErasurePolicy::On { code, .. }), spare_servers, .. }) =
        settings.erasure
    else {
        return Ok(());
    };
    let replicas = settings.new_files.replication.unwrap_or(0);
    if usize::from(replicas) > code.parity() + 1 {
        notice(format_args!(
            "new files here are not coded, since {replicas} replicas survive more losses than {code}"
        ));
    }
    if spare_servers == 0 {
        notice(format_args!(
            "the policy is in effect. There is no spare server for {code}, so while a server is down, its strips wait for it, \
             and further chunks wait to be coded. Another server or a shorter code avoids that"
        ));
    }
    Ok(())
}

/// Sends a request for each setting, which masters without `Feature::AtomicPolicies` need. Apart from removals,
/// a command line has at most a cold label and one other setting. If that is refused, the label is undone.
async fn set_one_by_one(client: &Client, dir: &[u8], settings: &[PolicySetting]) -> anyhow::Result<()> {
    if let [cold @ PolicySetting::Cold(_), other] = settings {
        let before = cold_policy(client, dir).await?;
        set_one(client, dir, cold).await?;
        let Err(error) = set_one(client, dir, other).await else { return Ok(()) };
        if matches!(error.downcast_ref::<client::Error>(), Some(client::Error::Refused(_))) {
            let undone = restore_cold_policy(client, dir, before).await;
            undone.with_context(|| {
                format!("{error:#}; the label for cold files was changed, and not restored")
            })?;
        }
        return Err(error);
    }

    for setting in settings {
        set_one(client, dir, setting).await?;
    }
    Ok(())
}

async fn set_one(client: &Client, dir: &[u8], setting: &PolicySetting) -> anyhow::Result<()> {
    let (what, done) = match setting.clone() {
        PolicySetting::NewFiles(policy) => {
            return Ok(client.admin().set_policy(dir, policy).await.map(drop)?);
        }
        PolicySetting::Cold(cold) => {
            ("set the label for cold files in", client.admin().set_cold_policy(dir, cold).await)
        }
        PolicySetting::Erasure(code) => {
            ("set erasure coding for", client.admin().set_erasure(dir, code).await)
        }
        PolicySetting::NoLifecycle => {
            ("remove the lifecycle rules of", client.bucket(dir).set_lifecycle(vec![]).await)
        }
    };
    done.with_context(|| format!("{what} {}", printable(dir)))
}

/// Gives a directory its former cold policy. The masters do not tell whether that was inherited, so the
/// directory gets one of its own only if its parent's differs.
async fn restore_cold_policy(client: &Client, dir: &[u8], before: Option<ColdPolicy>) -> client::Result<()> {
    client.admin().set_cold_policy(dir, None).await?;
    if cold_policy(client, dir).await? != before {
        client.admin().set_cold_policy(dir, before).await?;
    }
    Ok(())
}

/// Fails if the existing files would not fit with the proposed policy.
async fn check_space(client: &Client, dir: &[u8], proposed: Option<Policy>) -> anyhow::Result<()> {
    let lack = client.admin().space_lack_of_existing(dir, proposed).await?;
    let Some(SpaceLack { label, needed_bytes, fitting_bytes, .. }) = lack else { return Ok(()) };
    let within =
        if label.is_empty() { label } else { format!(" within the label {}", printable(label.as_bytes())) };
    anyhow::bail!(
        "the files below {} need {} more{within}, and only {} fit before stores are nearly full, so nothing was \
         changed. Add disks, delete files and empty the trash, or leave out --existing",
        printable(dir),
        format_bytes(needed_bytes),
        format_bytes(fitting_bytes)
    )
}

/// Warns of each label that keeps all replicas in one rack, although the cluster has several.
async fn warn_of_single_racks(client: &Client, dir: &[u8], settings: &EffectivePolicy) -> client::Result<()> {
    let labels = settings.new_files.label.iter().chain(settings.cold.as_ref().map(|cold| &cold.label));
    let labels: BTreeSet<&String> = labels.filter(|label| !label.is_empty()).collect();
    if labels.is_empty() || settings.new_files.replication == Some(1) {
        return Ok(());
    }
    let own: BTreeMap<_, _> = client.admin().tiers(dir).await?.labels.into_iter().collect();
    let mut stores = client.admin().stores().await?;
    stores.retain(|store| !store.given_up);
    for label in labels {
        let mut within = stores.iter().filter(|store| {
            label_allows(label, &store.rack, own.get(&store.store).map_or("", String::as_str))
        });
        if let Some(first) = within.next()
            && within.all(|store| store.rack == first.rack)
            && stores.iter().any(|store| store.rack != first.rack)
        {
            notice(format_args!(
                "all stores of the label {} are in the rack {}, so files there do not survive the loss of that rack. \
                 Give stores in another rack this label",
                printable(label.as_bytes()),
                printable(first.rack.as_bytes())
            ));
        }
    }
    Ok(())
}

/// The directory's policy for cold files. `None` if there is none, or this client is no administrator.
async fn cold_policy(client: &Client, dir: &[u8]) -> client::Result<Option<ColdPolicy>> {
    match client.admin().tiers(dir).await {
        Err(error) if error.code() == Some(Code::NoRight) => Ok(None),
        report => Ok(report?.cold_policy),
    }
}

async fn count_lifecycle_rules(client: &Client, dir: &[u8]) -> client::Result<usize> {
    match client.bucket(dir).lifecycle().await {
        // The path is no directory, or the masters are too old for objects.
        Err(error) if matches!(error.code(), Some(Code::NoBucket | Code::NoRight | Code::BadBody)) => Ok(0),
        rules => Ok(rules?.len()),
    }
}

/// Builds the new erasure policy. Without `after_ms`, the delay of the previous policy is kept.
fn erasure_policy(
    erasure: ErasureArg,
    after_ms: Option<u64>,
    before: Option<ErasurePolicy>,
) -> ErasurePolicy {
    let before_ms = match before {
        Some(ErasurePolicy::On { after_ms, .. }) => after_ms,
        Some(ErasurePolicy::Off) | None => COLD_AFTER_DEFAULT_MS,
    };
    match erasure {
        ErasureArg::Off => ErasurePolicy::Off,
        ErasureArg::Code(code) => ErasurePolicy::On { code, after_ms: after_ms.unwrap_or(before_ms) },
    }
}

fn show(dir: &[u8], settings: &EffectivePolicy, json: bool) {
    let policy = &settings.new_files;
    let erasure = settings.erasure.as_ref();
    let cold = settings.cold.as_ref();
    let replication = policy.replication.unwrap_or(0);
    let chunk = policy.chunk_bytes.unwrap_or(0);
    let label = policy.label.clone().unwrap_or_default();
    let trash = policy.trash != Some(false);
    if json {
        let mut all = json!({"path": printable(dir), "replication": replication, "chunk_bytes": chunk,
            "label": label, "durability": "disk", "trash": trash});
        if let Some(report) = erasure {
            (all["erasure"], all["erasure_after_ms"], all["spare_servers"]) = match report.policy {
                Some(ErasurePolicy::On { code, after_ms }) => {
                    (code.to_string().into(), after_ms.into(), report.spare_servers.into())
                }
                Some(ErasurePolicy::Off) => ("off".into(), json!(null), json!(null)),
                None => (json!(null), json!(null), json!(null)),
            };
            all["cold_label"] = json!(cold.map(|cold| &cold.label));
            all["cold_after_ms"] = json!(cold.map(|cold| cold.unchanged_ms));
        }
        if let Some(count) = settings.updated_files {
            all["existing_files"] = count.into();
        }
        if settings.rule_count > 0 {
            all["lifecycle_rules"] = settings.rule_count.into();
        }
        return print_json(&all);
    }
    println!(
        "replication {replication}, chunks of {}, label {}, {}",
        format_bytes(chunk),
        if label.is_empty() { "any".into() } else { printable(label.as_bytes()) },
        if trash { "deleted files stay in the trash for a day" } else { "deleted files are not kept" }
    );
    match erasure.and_then(|report| report.policy) {
        Some(ErasurePolicy::On { code, after_ms: 0 }) => println!("erasure code {code}, without a wait"),
        Some(ErasurePolicy::On { code, after_ms }) => {
            println!("erasure code {code} for files that have not changed for {}", format_age(after_ms));
        }
        Some(ErasurePolicy::Off) => println!("erasure coding is off: coded files get replicas again"),
        None => {}
    }
    match cold.map(|cold| (printable(cold.label.as_bytes()), cold.unchanged_ms)) {
        Some((label, 0)) => println!("files move to the label {label} without a wait"),
        Some((label, ms)) => {
            println!("files move to the label {label} when they have not changed for {}", format_age(ms))
        }
        None => {}
    }
    if settings.rule_count > 0 {
        let rules = plural(settings.rule_count as u64, "lifecycle rule", "lifecycle rules");
        println!("{rules} of S3 can delete files here, also for good");
    }
    if let Some(count) = settings.updated_files {
        let files = plural(count, "existing file", "existing files");
        println!("applied to {files}; the data moves in the background, as `cairn admin repair` shows");
    }
}
