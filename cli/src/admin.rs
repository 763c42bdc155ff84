//! Commands for administrators. This module starts no server, and may import `files` and the layers below
//! `files`.

pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod caps;
pub(crate) mod certificates;
pub(crate) mod chunks;
pub(crate) mod diag;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod health;
pub(crate) mod locks;
pub(crate) mod maintenance;
pub(crate) mod masters;
mod names;
pub(crate) mod policy;
pub(crate) mod quotas;
pub(crate) mod repair;
pub(crate) mod replicas;
pub(crate) mod s3_keys;
pub(crate) mod security;
pub(crate) mod slow;
pub(crate) mod status;
pub(crate) mod stores;
pub(crate) mod strips;
pub(crate) mod top;

use crate::args::{Admin, BackupArgs};
use crate::support::connect::{runtime, with_client};
use crate::support::failures::with_remedy;
use crate::support::find_cluster::find;
use crate::support::paths::{follow_path, parse_path};
use client::{Client, Policy, Quota, StopAction, StopCost};
use common::ChunkHandle;
use std::time::Duration;

/// Timeout for the masters in commands that only display the current state. A leader election takes less.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

pub fn run(command: Admin, cluster: &Option<String>, json: bool) -> anyhow::Result<()> {
    match command {
        Admin::Status => runtime()?.block_on(status::run(find(cluster)?, json)),
        Admin::Health { lasting, ignore } => {
            runtime()?.block_on(health::run(find(cluster)?, lasting, &ignore, json))
        }
        Admin::Backup(BackupArgs { file: Some(file), check: true, .. }) => backup::check(&file, json),
        Admin::Diag { file, names } => runtime()?.block_on(diag::run(cluster, file, names, json)),
        Admin::Doctor { config } => runtime()?.block_on(doctor::run(cluster, &config, json)),
        Admin::Security { command } => runtime()?.block_on(security::run(command, cluster, json)),
        Admin::Slow { request } => runtime()?.block_on(slow::run(find(cluster)?, request.as_deref(), json)),
        command => {
            let mut config = find(cluster)?;
            if matches!(command, Admin::Servers | Admin::Top { .. } | Admin::Events { .. }) {
                config.deadline = config.deadline.min(STATUS_TIMEOUT);
            }
            with_client(config, |client| run_connected(client, command, json)).map_err(with_remedy)
        }
    }
}

async fn run_connected(client: Client, command: Admin, json: bool) -> anyhow::Result<()> {
    match command {
        Admin::Status
        | Admin::Health { .. }
        | Admin::Diag { .. }
        | Admin::Doctor { .. }
        | Admin::Security { .. }
        | Admin::Slow { .. } => {
            unreachable!("these make their own connections")
        }
        Admin::Background(wish) => caps::of_background(client, wish, json).await,
        Admin::AcceptSize { undo } => health::accept_size(&client, undo, json).await,
        Admin::WhatIf { names } => health::what_if::run(&client, &names, json).await,
        Admin::Servers => stores::run(&client, json).await,
        Admin::Top { once, clients } => top::run(&client, top::Options { once, clients, json }).await,
        Admin::Events { since, follow } => events::run(&client, since, follow, json).await,
        Admin::Chunks { path: p } => chunks::list(&client, &follow_path(&client, &p).await?.0, json).await,
        Admin::Explain { chunk } => chunks::explain::run(&client, ChunkHandle(chunk), json).await,
        Admin::Audit { path: p, from, rate, repair, save } => {
            let from = from.map(|p| parse_path(&p));
            let options = audit::Options { resume_from: from, mib_per_s: rate, repair, save_dir: save, json };
            audit::run(&client, &parse_path(&p), options).await
        }
        Admin::Locate { path: p, offset } => {
            chunks::locate(&client, &follow_path(&client, &p).await?.0, offset, json).await
        }
        Admin::Policy {
            path: p,
            replication,
            chunk_mib,
            label,
            trash,
            inherit,
            erasure,
            cold_label,
            after,
            existing,
        } => {
            let chunk_bytes = chunk_mib.map(|m| m * 1024 * 1024);
            let new_files = Policy { replication, chunk_bytes, memory: None, label, trash };
            let (dir, _) = follow_path(&client, &p).await?;
            let change = policy::PolicyChange {
                new_files,
                erasure,
                cold_label,
                cold_after_ms: after,
                inherit,
                apply_to_existing: existing,
            };
            policy::show_or_set(&client, &dir, change, json).await
        }
        Admin::Quota { path: None, .. } => quotas::list(&client, json).await,
        Admin::Quota { path: Some(p), entries, bytes, remove } => {
            let (dir, _) = follow_path(&client, &p).await?;
            quotas::show_or_set(&client, &dir, Quota { entries, bytes }, remove, json).await
        }
        Admin::Client { command } => certificates::run_client_command(&client, command, json).await,
        Admin::Token { master } => certificates::print_join_token(&client, master, json).await,
        Admin::Certs { command } => certificates::run_certs_command(&client, command, json).await,
        Admin::Master { command } => masters::change_membership(&client, command, json).await,
        Admin::Repair { wait, all } => repair::repair(&client, wait, all, json).await,
        Admin::Drain { server, undo, wait } => repair::drains::drain(&client, server, undo, wait, json).await,
        Admin::Maintenance { server, minutes, end, force } => {
            let accepts = if force { StopCost::Avoidable } else { StopCost::Nothing };
            let wish =
                if end { StopAction::End } else { StopAction::Begin { ms: minutes * 60_000, accepts } };
            maintenance::run(&client, server, wish, json).await
        }
        Admin::Backup(args) => backup::run(&client, args, json).await,
        Admin::Locks => locks::list(&client, json).await,
        Admin::AcceptLoss { store, yes } => {
            repair::accept_loss(&client, names::store(&client, &store).await?, yes, json).await
        }
        Admin::Forget { store } => repair::drains::forget(&client, store).await,
        Admin::EmptyTrash => Ok(client.empty_trash().await?),
    }
}
