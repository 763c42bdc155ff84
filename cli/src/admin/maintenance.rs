//! `cairn admin maintenance`: planned stops of masters and chunkservers.

use super::{replicas, stores};
use crate::args::ServerName;
use crate::support::output::print_json;
use client::{Client, StopAction, StopCost, StopVerdict};
use common::Principal;
use serde_json::json;

/// Begins or ends the maintenance of a server. Without a server, lists the announced maintenance windows.
pub async fn run(
    client: &Client,
    name: Option<ServerName>,
    request: StopAction,
    json: bool,
) -> anyhow::Result<()> {
    let Some(who) = resolve_server(client, name).await? else {
        let all = client.planned_stops().await?;
        all.iter().for_each(|verdict| print_verdict(verdict, false, json));
        if all.is_empty() && !json {
            println!("no server is in maintenance");
        }
        return Ok(());
    };
    let StopAction::Begin { accepts, .. } = request else {
        let was_away = client.planned_stops().await?.iter().any(|verdict| verdict.who == who);
        client.plan_stop(who, request).await?;
        if !json {
            println!("{who} {}", if was_away { "is out of maintenance" } else { "was not in maintenance" });
        }
        return Ok(());
    };
    let verdict = client.plan_stop(who, request).await?;
    print_verdict(&verdict, accepts > StopCost::Nothing, json);
    match (verdict.allows(accepts), verdict.maintenance_ms) {
        (true, _) => Ok(()),
        (false, 0) => anyhow::bail!(
            "it is not safe to stop {who}, so no maintenance was announced; --force announces it anyway"
        ),
        (false, _) => anyhow::bail!("it is not safe to stop {who}"),
    }
}

/// Resolves a server's name. A name such as `m2` means a master, unless a chunkserver's host has that name.
async fn resolve_server(client: &Client, name: Option<ServerName>) -> anyhow::Result<Option<Principal>> {
    let master = match &name {
        Some(ServerName::Host(host)) => host.strip_prefix('m').and_then(|id| id.parse().ok()),
        _ => None,
    };
    match (stores::resolve_server(client, name).await, master) {
        (Err(error), Some(id)) if !error.is::<client::Error>() => Ok(Some(Principal::Master(id))),
        (server, _) => Ok(server?.map(Principal::Server)),
    }
}

fn print_verdict(verdict: &StopVerdict, is_forced: bool, json: bool) {
    let StopVerdict { who, is_up, maintenance_ms: left_ms, chunks, chunks_at_risk: at_risk, cost, why } =
        verdict;
    let is_safe = *cost == StopCost::Nothing && *at_risk == 0;
    if json {
        let mut object = json!({"left_ms": left_ms, "chunks": chunks, "at_risk": at_risk, "safe": is_safe,
            "up": is_up, "why": why});
        match who {
            Principal::Master(id) => object["master"] = (*id).into(),
            Principal::Server(id) => object["server"] = id.0.into(),
            Principal::Client(_) => {}
        }
        return print_json(&object);
    }
    let left = match left_ms.div_ceil(60_000) {
        0 => "nothing is announced until all masters are upgraded".into(),
        minutes => format!("{minutes} min of maintenance left"),
    };
    let lack = format!("{at_risk} of its {chunks} chunks have too few live replicas");
    let message = match who {
        Principal::Master(_) if is_safe => format!("{left}. Safe to stop: the other masters are a majority"),
        _ if is_safe => {
            format!("{left}. Safe to stop: its {} enough other live replicas", replicas::chunks_have(*chunks))
        }
        _ if is_forced && *at_risk > 0 => {
            format!("{left}. While it is down, {lack}: some files may not be writable or readable")
        }
        _ if is_forced => format!("{left}, although {why}"),
        _ if !is_up && *at_risk > 0 => format!("is down, {left}. Start it: {lack}"),
        _ => format!("do NOT stop it: {why}"),
    };
    println!("{who}: {message}");
}
