//! Changes the group of masters, and finds problems in it.

use crate::args::MasterCommand;
use crate::support::output::{eprint_line, print_json};
use client::{Client, MasterChange, MasterIdentity, Status};
use common::Principal;
use common::wire::access::MemberItem;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// A progress message is printed if a membership change takes longer than this.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);

pub async fn change_membership(client: &Client, command: MasterCommand, json: bool) -> anyhow::Result<()> {
    let (change, force, done) = match command {
        MasterCommand::Add { id, addr, force } => {
            (MasterChange::Add { id, addr: addr.clone() }, force, format!("master {id} at {addr} votes"))
        }
        MasterCommand::Remove { id, force } => {
            let id = super::names::master(client, &id).await?;
            let hosts = super::names::Hosts::of_all(client).await?;
            let host = hosts.on_host(crate::args::Part::Member(common::Principal::Master(id)));
            (MasterChange::Remove { id }, force, format!("master {id} was removed; it can be stopped{host}"))
        }
        MasterCommand::Move { id, addr, force } => {
            let id = super::names::master(client, &id).await?;
            let done = format!("the address of master {id} is {addr}");
            (MasterChange::Move { id, addr }, force, done)
        }
        MasterCommand::Transfer { id } => {
            let id = super::names::master(client, &id).await?;
            (MasterChange::Lead { id }, false, format!("leadership was offered to master {id}"))
        }
    };
    let waits = matches!(change, MasterChange::Add { .. });
    let removed = if let MasterChange::Remove { id } = change { Some(id) } else { None };
    let mut changed = std::pin::pin!(client.admin().change_masters(change, force));
    match tokio::time::timeout(PROGRESS_DELAY, &mut changed).await {
        Ok(changed) => changed?,
        Err(_) => {
            if waits {
                eprint_line(format_args!("the new master is catching up; then it will vote"));
            }
            changed.await?;
        }
    }
    let voters: Vec<u64> = client
        .admin()
        .status()
        .await?
        .masters
        .iter()
        .filter(|(_, _, votes)| *votes)
        .map(|(id, _, _)| *id)
        .collect();
    let left = match removed {
        Some(id) => administrator_of(client, id).await?,
        None => None,
    };
    if json {
        print_json(&json!({"done": done, "voters": voters, "client": left}))
    } else {
        let voters = voters.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
        println!("{done}. Voting masters: {voters}");
        if let Some(name) = left {
            println!(
                "The host of this master can still administer the cluster as the client {name}. \
                     `cairn admin client remove {name}` ends that"
            );
        }
    }
    Ok(())
}

/// The name of the administrator client that `cairn up --join` created for a master's host, if it still
/// exists.
async fn administrator_of(client: &Client, master: u64) -> anyhow::Result<Option<String>> {
    if !client.admin().has_certificate() {
        return Ok(None);
    }
    let name = administrator_name(master);
    let is_client = |member: &MemberItem| matches!(member.who, Principal::Client(_)) && member.name == name;
    Ok(client.admin().members().await?.iter().any(is_client).then_some(name))
}

/// Inconsistencies among the masters, each with its remedy.
#[derive(Default)]
pub struct MembershipFindings {
    /// Masters that do not take part in Raft, so that the cluster tolerates fewer failures than it seems to.
    pub problems: Vec<String>,
    /// Findings that do not make the cluster unhealthy.
    pub notes: Vec<String>,
}

/// Checks each master's reported identity and version against the Raft membership. `masters` has each
/// member's id and address, and whether it votes.
pub async fn check_membership(
    client: &Client,
    masters: &[(u64, String, bool)],
    statuses: &BTreeMap<u64, Status>,
) -> MembershipFindings {
    let asked = masters.iter().map(|(_, addr, _)| client.admin().identity_of(addr));
    let found: Vec<Option<MasterIdentity>> = futures::future::join_all(asked).await;
    // Use the leader's member list, which is current. Without a leader, use the longest list.
    let identities = found.iter().flatten();
    let leader = identities.clone().find(|m| m.leader == Some(m.id));
    let group = leader.or(identities.max_by_key(|m| m.members.len()));
    let MembershipFindings { mut problems, mut notes } = MembershipFindings::default();
    for ((id, addr, _), found) in masters.iter().zip(&found) {
        let Some(found) = found else { continue };
        let known = group.and_then(|group| group.members.iter().find(|known| known.id == *id));
        if found.id != *id {
            problems.push(format!(
                "master {} answers at {addr}, the address of master {id}. If the disk of master {id} is lost, \
                 `cairn admin master remove {id}` makes way for the new one. If it has moved, \
                 `cairn admin master move {id} ADDRESS` tells the others",
                found.id
            ));
        } else if let Some(known) = known
            && let (Some(known), Some(own)) = (known.directory, found.directory)
            && known != own
        {
            problems.push(format!(
                "master {id} at {addr} has an empty or foreign data directory, and takes no part. Mount the right disk; if that is lost, \
                 `cairn admin master remove {id}`, and add a master with a new id"
            ));
        }
    }
    // Masters that were started with only themselves in `initial` have each founded a cluster of their own.
    let others = client.masters().iter().filter(|addr| masters.iter().all(|master| master.1 != **addr));
    let asked = others.map(|addr| async move { (addr, client.admin().identity_of(addr).await) });
    let others = futures::future::join_all(asked).await;
    for (addr, other) in others.iter().filter_map(|(addr, other)| Some((addr, other.as_ref()?))) {
        if group.is_some_and(|group| other.leader == Some(other.id) && group.leader != other.leader) {
            notes.push(format!(
                "master {} at {addr} leads a cluster of its own under the same cluster id: `initial` must list all masters when they are \
                 first started. Stop it, and add it with a new id, an empty directory and no `initial`",
                other.id
            ));
        }
    }
    let known = |(id, ..): &(u64, String, bool)| statuses.get(id).map(|status| status.rules);
    let active = masters.iter().filter_map(known).map(|rules| rules.0).max().unwrap_or(0);
    let latest = masters.iter().filter_map(known).map(|rules| rules.1).max().unwrap_or(0);
    for master in masters.iter().filter(|_| active < latest) {
        let (id, addr, votes) = master;
        match known(master) {
            Some((_, own)) if own < latest => notes.push(format!(
                "rules {latest} wait for master {id}, which knows {own}: restart it with the new build, without `rules` in its configuration"
            )),
            None if *votes => notes.push(format!(
                "rules {latest} wait for master {id}, which does not answer at {addr}: start it, or remove it"
            )),
            _ => {}
        }
    }
    MembershipFindings { problems, notes }
}

/// The name of the administrator that the host of a master gets when it joins.
pub fn administrator_name(master: u64) -> String {
    format!("admin-m{master}")
}
