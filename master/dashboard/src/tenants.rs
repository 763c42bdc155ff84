//! The page that lists quotas, snapshots and mirrors.

use super::files::path_link;
use super::frame::{local_time, search_form, usage_bar};
use super::query::Query;
use super::view::TenantsView;
use common::wire::client_master::snapshots::MirrorStatus;
use common::wire::client_master::{QuotaItem, SnapshotInfo, Usage};
use common_pages::text::{age, bytes, name, with_commas};
use maud::{Html, html};
use std::cmp::Reverse;

const LIST_ROWS_MAX: usize = 100;

pub fn tenants_page(view: &TenantsView, query: Query) -> Html {
    let quotas = view.quotas.as_ref().map(|all| {
        let mut found: Vec<&QuotaItem> = all.iter().filter(|quota| query.finds(&name(&quota.path))).collect();
        common::cold::sort_by_key(&mut found, |quota| Reverse(per_mille_used(&quota.usage)));
        table(&["Directory", "Bytes", "Entries"], &found, quota_cells)
    });
    let snapshots = view.snapshots.as_ref().map(|all| {
        let is_found = |one: &&SnapshotInfo| query.finds(&format!("{} {}", name(&one.path), name(&one.name)));
        let found: Vec<&SnapshotInfo> = all.iter().rev().filter(is_found).collect();
        table(&["Directory", "Name", "Taken", "Keeps"], &found, snapshot_cells)
    });
    let mirrors = view.mirrors.as_ref().map(|all| {
        let found: Vec<&MirrorStatus> =
            all.iter().filter(|status| query.finds(&name(&status.path))).collect();
        table(&["Directory", "Role", "Other side", "Age of the copy"], &found, mirror_cells)
    });

    let lists = [
        ("Quotas, the fullest first", quotas),
        ("Mirrors", mirrors),
        ("Snapshots, the latest first", snapshots),
    ];
    html! {
        (search_form(query, "Directory or snapshot", &Html::default()))
        @for (title, list) in lists {
            section {
                h2 { (title) }
                @match list {
                    Ok(rows) => { (rows) }
                    Err(why) => { p.item { "The list is unknown: " (why) } }
                }
            }
        }
    }
}

/// How much of the tighter limit is used.
fn per_mille_used(usage: &Usage) -> u128 {
    let share = |used: u64, limit: Option<u64>| {
        limit.map_or(0, |max| u128::from(used) * 1000 / u128::from(max.max(1)))
    };
    share(usage.bytes, usage.quota.bytes).max(share(usage.entries, usage.quota.entries))
}

fn table<T>(titles: &[&str], rows: &[&T], cells: fn(&T) -> Html) -> Html {
    html! {
        @if rows.is_empty() { p { "None." } }
        @else {
            table.servers.clients {
                thead { tr { @for title in titles { th { (title) } } } }
                @for row in rows.iter().take(LIST_ROWS_MAX) { tr { (cells(row)) } }
            }
        }
        @if rows.len() > LIST_ROWS_MAX {
            p.note { (LIST_ROWS_MAX) " of " (with_commas(rows.len() as u64)) " are shown. The filter finds the others." }
        }
    }
}

fn quota_cells(quota: &QuotaItem) -> Html {
    let usage = &quota.usage;
    html! {
        td.store.item { (path_link(&quota.path)) }
        td.whole data-label="Bytes" { (against_limit(usage.bytes, usage.quota.bytes, bytes)) }
        td.whole data-label="Entries" { (against_limit(usage.entries, usage.quota.entries, with_commas)) }
    }
}

fn against_limit(used: u64, limit: Option<u64>, show: fn(u64) -> String) -> Html {
    match limit {
        Some(max) => html! { (usage_bar(used, max)) " " span.note { (show(used)) " of " (show(max)) } },
        None => html! { (show(used)) " " span.note { "without a limit" } },
    }
}

fn snapshot_cells(snapshot: &SnapshotInfo) -> Html {
    html! {
        td.store.item { (path_link(&snapshot.path)) }
        td.item data-label="Name" { (name(&snapshot.name)) }
        td.item data-label="Taken" { (local_time(snapshot.taken_ns)) }
        td data-label="Keeps" { (bytes(snapshot.bytes)) }
    }
}

fn mirror_cells(status: &MirrorStatus) -> Html {
    html! {
        td.store.item { (path_link(&status.path)) }
        td data-label="Role" { (status.mirror.role.name()) }
        td.item data-label="Other side" { (name(status.mirror.peer_name.as_bytes())) }
        td.item data-label="Age of the copy" {
            @if status.latest.is_some() { (age(status.age_ms)) } @else { "none yet" }
            @if status.is_late() { ", " b { "late" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::FileId;
    use common::wire::client_master::snapshots::{Mirror, MirrorRole, SiteId};

    fn status(path: &str, role: MirrorRole, latest: Option<u64>, age_ms: u64) -> MirrorStatus {
        let mirror = Mirror {
            role,
            peer: SiteId::UNREACHED,
            peer_name: "<i>far".into(),
            period_ms: 60_000,
            latest,
            goal: None,
            since_ns: 0,
        };
        let latest = latest.map(|_| b"evening".to_vec());
        MirrorStatus { directory: FileId(2), path: path.into(), mirror, latest, age_ms, is_unfinished: false }
    }

    #[test]
    fn mirrors_are_listed_with_role_and_age_and_can_be_filtered() {
        let mirrors = vec![
            status("/home", MirrorRole::Source, Some(1), 600_000),
            status("/mail", MirrorRole::Copy, None, 1000),
        ];
        let view = TenantsView { quotas: Ok(vec![]), snapshots: Ok(vec![]), mirrors: Ok(mirrors) };
        let all = tenants_page(&view, Query("")).into_string();
        for expected in ["/home", ">source<", "&lt;i&gt;far", ">10 min, <b>late</b>", ">copy<", ">none yet<"]
        {
            assert!(all.contains(expected), "{expected} is not in {all}");
        }

        let filtered = tenants_page(&view, Query("q=mail")).into_string();
        assert!(filtered.contains("/mail") && !filtered.contains("/home"), "{filtered}");
    }
}
