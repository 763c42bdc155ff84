//! `cairn admin maintenance`: planned stops of masters and chunkservers.

use super::names::Hosts;
use super::replicas;
use crate::args::{Part, TypedName};
use crate::support::output::print_json;
use anyhow::{bail, ensure};
use client::{Client, StopAction, StopCost, StopVerdict};
use common::Principal;
use serde_json::json;

/// Begins or ends the maintenance of a server, or of all servers of a host. Without a name, lists the
/// announced maintenance windows.
pub async fn run(
    client: &Client,
    name: Option<TypedName>,
    request: StopAction,
    json: bool,
) -> anyhow::Result<()> {
    let hosts = Hosts::of_all(client).await?.in_use();
    let Some(name) = name else {
        let all = client.admin().planned_stops().await?;
        all.iter().for_each(|verdict| print_verdict(verdict, &hosts, false, json));
        if all.is_empty() && !json {
            println!("no server is in maintenance");
        }
        return Ok(());
    };
    let servers = hosts.servers(&name)?;
    let StopAction::Begin { ms, accepts } = request else {
        let away = client.admin().planned_stops().await?;
        for who in servers {
            client.admin().plan_stop(who, request).await?;
            let was_away = away.iter().any(|verdict| verdict.who == who);
            if !json {
                println!(
                    "{who} {}",
                    if was_away { "is out of maintenance" } else { "was not in maintenance" }
                );
            }
        }
        return Ok(());
    };
    let verdicts = client.admin().plan_joint_stop(&servers, ms, accepts).await?;
    verdicts.iter().for_each(|verdict| print_verdict(verdict, &hosts, accepts > StopCost::Nothing, json));
    let Some(refused) = verdicts.iter().find(|verdict| !verdict.allows(accepts)) else { return Ok(()) };
    let names = Vec::from_iter(servers.iter().map(Principal::to_string)).join(", ");
    let what = if servers.len() == 1 { names } else { format!("the host of {names}") };
    ensure!(refused.maintenance_ms == 0, "it is not safe to stop {what}");
    bail!("it is not safe to stop {what}, so no maintenance was announced; --force announces it anyway")
}

fn print_verdict(verdict: &StopVerdict, hosts: &Hosts, is_forced: bool, json: bool) {
    let StopVerdict { who, is_up, maintenance_ms: left_ms, chunks, chunks_at_risk: at_risk, cost, why } =
        verdict;
    let is_safe = *cost == StopCost::Nothing && *at_risk == 0;
    let host = hosts.host_of(Part::Member(*who));
    if json {
        let mut object = json!({"left_ms": left_ms, "chunks": chunks, "at_risk": at_risk, "safe": is_safe,
            "up": is_up, "why": why, "host": host});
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
    println!("{who}: {message}{}", host.map(|host| format!(" (host {host})")).unwrap_or_default());
}
