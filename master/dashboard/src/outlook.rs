//! Shows what the loss of a disk, a host or a rack would mean.

use super::view::{ClusterReport, Safety};
use common::wire::health::outlook::{Impact, RepairOutlook};
use maud::{Html, html};

/// Maximum number of parts of each kind on the page of the servers.
const ROWS_PER_KIND_MAX: usize = 50;

/// The worst loss of each kind, for the overview.
pub fn worst_section(found: &ClusterReport) -> Html {
    section(found, 1, &html! { a href="/servers#what-if" { "All disks, hosts and racks" } })
}

pub fn full_section(found: &ClusterReport) -> Html {
    section(found, ROWS_PER_KIND_MAX, &html! { span.note { "The worst first. Sizes are estimates." } })
}

fn section(found: &ClusterReport, rows_per_kind: usize, aside: &Html) -> Html {
    let kinds = found.impacts.chunk_by(|one, next| one.kind == next.kind);
    html! {
        section #what-if hidden[found.impacts.is_empty()] {
            div.heading { h2 { "If one more part fails" } (aside) }
            table.servers {
                thead { tr { th { "Without" } th { "Effect" } th { "Repair" } } }
                @for impact in kinds.flat_map(|all| all.iter().take(rows_per_kind)) { (row(impact)) }
            }
        }
    }
}

fn row(impact: &Impact) -> Html {
    let effect = if impact.is_harmless() { Safety::Safe } else { Safety::AtRisk };
    let is_repaired = matches!(impact.repair, RepairOutlook::Possible { .. }) && impact.lost == 0;
    let repair = if is_repaired { Safety::Safe } else { Safety::Reduced };
    html! {
        tr {
            td.item.whole { (impact.kind.text()) " " bdi { (impact.name) } }
            td.item.whole data-label="Effect" { span class={ "verdict " (effect.class()) } { (impact.effect()) } }
            td.item.whole data-label="Repair" { span class={ "verdict " (repair.class()) } { (impact.repair_text()) } }
        }
    }
}
