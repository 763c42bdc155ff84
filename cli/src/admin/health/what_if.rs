//! `cairn admin what-if`: what the loss of disks, hosts or racks would mean.

use crate::admin::names::{self, Hosts};
use crate::args::{Part, TypedName};
use crate::support::output::{print_as, printable};
use anyhow::ensure;
use client::{Absence, Client, Impact, PartKind, RepairOutlook};
use common::Principal;
use serde_json::{Value, json};

pub async fn run(client: &Client, named: &[TypedName], json: bool) -> anyhow::Result<()> {
    let impacts = match named {
        [] => client.admin().what_if_each().await?,
        _ => {
            let (absence, name) = resolve(client, named).await?;
            vec![Impact { name, ..client.admin().what_if(absence).await? }]
        }
    };
    impacts.iter().for_each(|impact| print_as(json, &as_json(impact), format_impact(impact)));
    Ok(())
}

/// The stores and masters that these names mean, and the names with their hosts.
async fn resolve(client: &Client, named: &[TypedName]) -> anyhow::Result<(Absence, String)> {
    let hosts = Hosts::of_all(client).await?.in_use();
    let mut absence = Absence::default();
    let mut texts = vec![];
    for name in named {
        let parts = match name.part {
            Some(Part::Store(_)) => vec![names::part(client, name).await?],
            _ => hosts.servers(name)?.into_iter().map(Part::Member).collect(),
        };
        for part in parts {
            match part {
                Part::Store(id) => absence.stores.push(id),
                Part::Member(Principal::Master(id)) => absence.masters.push(id),
                Part::Member(Principal::Server(id)) => {
                    let stores = hosts.stores_of(id);
                    ensure!(
                        !stores.is_empty(),
                        "{id}: no such chunkserver; `cairn admin servers` lists them"
                    );
                    absence.stores.extend(stores);
                }
                Part::Member(Principal::Client(_)) => unreachable!("the parser allows no clients"),
            }
            texts.push(format!("{part}{}", hosts.on_host(part)));
        }
    }
    Ok((absence, texts.join(", ")))
}

fn format_impact(impact: &Impact) -> String {
    let kind =
        if impact.kind == PartKind::Chosen { String::new() } else { format!("{} ", impact.kind.text()) };
    printable(
        format!("without {kind}{}: {}; {}", impact.name, impact.effect(), impact.repair_text()).as_bytes(),
    )
}

fn as_json(impact: &Impact) -> Value {
    let (repair, headroom, missing) = match impact.repair {
        RepairOutlook::Possible { headroom_bytes } => {
            ("possible", Some(headroom_bytes).filter(|bytes| *bytes < u64::MAX), None)
        }
        RepairOutlook::NoSpace { missing_bytes } => ("no-space", None, Some(missing_bytes)),
        RepairOutlook::Tight => ("tight", None, None),
        RepairOutlook::NoServer => ("no-server", None, None),
    };
    json!({"kind": impact.kind.text(), "name": impact.name, "safe": impact.is_harmless(),
        "majority": impact.has_majority, "chunks": impact.chunks, "lost": impact.lost,
        "unreadable": impact.unreadable, "unwritable": impact.unwritable, "replicas_left": impact.replicas_left,
        "new_chunks": impact.takes_new_chunks, "repair": repair, "headroom_bytes": headroom,
        "missing_bytes": missing, "doubts": impact.doubts})
}

/// A line for a healthy cluster that lacks the space to repair the loss of a disk. Only administrators get it.
pub async fn advice(client: &Client) -> Option<String> {
    let impacts = client.admin().what_if_each().await.ok()?;
    let lacks_space = |impact: &&Impact| {
        impact.kind == PartKind::Disk && matches!(impact.repair, RepairOutlook::NoSpace { .. })
    };
    let worst = impacts.iter().find(lacks_space)?;
    let name = printable(worst.name.as_bytes());
    Some(format!("advice: if the disk {name} fails, {}; see `cairn admin what-if`", worst.repair_text()))
}

/// What holds now. Masters of earlier versions do not say.
pub async fn present_state(client: &Client) -> Option<Impact> {
    client.admin().what_if(Absence::default()).await.ok()
}
