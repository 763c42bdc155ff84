//! `cairn admin policy`.

use crate::admin::strips;
use crate::args::{DAY_MS, Erasure};
use crate::support::output::{format_age, format_bytes, notice, print, printable};
use anyhow::Context;
use client::{Client, ErasurePolicy, ErasureReport, Policy};
use serde_json::json;

/// A file is coded when it has not changed for this time, unless the administrator names another.
const AFTER_DEFAULT_MS: u64 = 7 * DAY_MS;

/// The settings that the command line names.
pub struct Change {
    /// Those for new files.
    pub given: Policy,
    /// Whether cold files are coded.
    pub erasure: Option<Erasure>,
    /// After which time without a change a file is cold.
    pub after_ms: Option<u64>,
    /// Whether all settings of the directory are removed.
    pub inherit: bool,
}

pub async fn show_or_set(client: &Client, dir: &[u8], change: Change, json: bool) -> anyhow::Result<()> {
    let Change { given, erasure, after_ms, inherit } = change;
    anyhow::ensure!(
        erasure != Some(Erasure::Off) || after_ms.is_none(),
        "`--erasure off` takes effect at once: leave out --after"
    );
    let changes_files = given != Policy::default() || inherit;
    let policy = match changes_files {
        true => client.set_policy(dir, given).await?,
        false => client.policy(dir).await?,
    };
    let mut report = strips::report(client, dir).await?;
    let before = report.as_ref().and_then(|report| report.policy);
    if erasure.is_some() || (inherit && before.is_some()) {
        let wanted = erasure.map(|erasure| erasure_policy(erasure, after_ms, before));
        let set = client.set_erasure(dir, wanted).await;
        set.with_context(|| format!("set erasure coding for {}", printable(dir)))?;
        report = strips::report(client, dir).await?;
    }
    if (changes_files || erasure.is_some()) && !json {
        println!("changed the policy of {}", printable(dir));
    }
    show(dir, &policy, report.as_ref(), json);
    if let Some(ErasureReport { policy: Some(ErasurePolicy::On { code, .. }), spare_servers: 0, .. }) = report
    {
        notice(format_args!(
            "there is no spare server for {code}: while one is down, its strips cannot be rebuilt, and no chunk \
             is coded. Add a server, or choose a shorter code"
        ));
    }
    Ok(())
}

/// The new policy of a directory. It keeps the time of the policy `before`, unless another one is named.
fn erasure_policy(erasure: Erasure, after_ms: Option<u64>, before: Option<ErasurePolicy>) -> ErasurePolicy {
    let before_ms = match before {
        Some(ErasurePolicy::On { after_ms, .. }) => after_ms,
        Some(ErasurePolicy::Off) | None => AFTER_DEFAULT_MS,
    };
    match erasure {
        Erasure::Off => ErasurePolicy::Off,
        Erasure::Code(code) => ErasurePolicy::On { code, after_ms: after_ms.unwrap_or(before_ms) },
    }
}

fn show(dir: &[u8], policy: &Policy, erasure: Option<&ErasureReport>, json: bool) {
    let (replication, chunk) = (policy.replication.unwrap_or(0), policy.chunk_bytes.unwrap_or(0));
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
        }
        return print(&all);
    }
    println!(
        "replication {replication}, chunks of {}, racks {}, {}",
        format_bytes(chunk),
        if label.is_empty() { "any" } else { &label },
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
}
