//! `cairn master` and `cairn chunkserver`.

use crate::args::{Chunkserver, Master};
use crate::servers::join;
use crate::support::log::{Log, Rotation};
use crate::support::output::{eprint_line, print_json, printable};
use anyhow::{Context, bail, ensure};
use chunkserver::parent;
use common::{ClientNumber, Principal, StoreId};
use master::config::Config;
use master::founding::Founding;
use master::{AcceptedLoss, CertificateSource, LOST_FOUND, RecoveryProgress, RecoveryReport, RescuedUpload};
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The log level of servers, unless `CAIRN_LOG` sets another.
pub const SERVER_LOG_FILTER: &str = "info,openraft=error";

fn start_log() -> std::io::Result<Log> {
    let log = Log::start(SERVER_LOG_FILTER, Rotation::None)?;
    log.abort_on_panic();
    Ok(log)
}

pub fn master(args: Master, json: bool) -> anyhow::Result<()> {
    let Master { server, init, recover, credential, rejoin, accept_loss, accept_outdated } = args;
    if let Some(parent) = server.die_with_parent {
        parent::die_with_parent(parent);
    }
    let config = Config::read(&server.config).map_err(anyhow::Error::msg)?;
    let mistakes = config.mistakes();
    if server.print_config {
        print!("{}", toml::to_string(&config)?);
        print_mistakes(&mistakes);
        return Ok(());
    }
    // The files of a master contain names and attributes of all files, so only its own user may read them.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    if let Some(token) = &server.join {
        join::join_master(&config, token)?;
        if !init {
            match join::continue_without_token()? {}
        }
        print_joined("master", &server.config, std::slice::from_ref(&config.dir));
        return Ok(());
    }
    if init {
        // Reject unusable addresses now, before they are stored in the new Raft membership.
        let impossible = config.impossible_addresses();
        ensure!(impossible.is_empty(), "{}: {}", server.config.display(), impossible.join("; "));
        print_mistakes(&mistakes);
        return if config.is_without_identity() { create_cluster(config) } else { master::init(&config) };
    }
    if config.is_without_identity() && recover.is_some() {
        bail!("--recover: write into the configuration the `cluster`, and an `id` that no master had");
    }
    if config.is_without_identity() && config.dir.join(master::credential::CLOSED_FILE).exists() {
        bail!(master::credential::missing_message(&config));
    }
    if config.is_without_identity() {
        bail!(
            "{} holds no master. If it should, mount its disk. --init creates a new cluster there, and --join TOKEN joins one (docs/deploy.md)",
            config.dir.display()
        );
    }
    if let Some(from) = recover {
        let source = match (credential, rejoin) {
            (Some(file), _) => CertificateSource::File(file),
            (None, true) => CertificateSource::NewAuthority,
            (None, false) => CertificateSource::Nothing,
        };
        let stores = accept_loss.into_iter().map(StoreId).collect();
        let accepted = AcceptedLoss { stores, recent_changes: accept_outdated };
        return recover_master(&config, &from, &source, &accepted, json);
    }
    let _log = start_log()?;
    log_mistakes(&server.config, &mistakes);
    master::run(config)
}

/// Prints the next steps after `--init --join`.
fn print_joined(role: &str, config: &Path, dirs: &[PathBuf]) {
    println!(
        "this {role} has joined the cluster; start it now: cairn {role} --config {}",
        ops::shell::shell_quote(config)
    );
    for dir in dirs.iter().filter(|_| rustix::process::geteuid().is_root()) {
        let owner = |dir: &Path| Some(std::fs::metadata(dir).ok()?.uid()).filter(|owner| *owner != 0);
        if let Some(owner) = owner(dir).or_else(|| owner(dir.parent()?)) {
            let shown = dir.display();
            let word = ops::shell::shell_quote(dir);
            eprint_line(format_args!(
                "warning: the new files in {shown} belong to root. If the {role} runs as the user {owner}: chown -R {owner}: {word}"
            ));
        }
    }
}

/// Prints warnings about a configuration, for commands that start no server and so have no log.
fn print_mistakes(mistakes: &[String]) {
    mistakes.iter().for_each(|mistake| eprint_line(format_args!("warning: {mistake}")));
}

fn log_mistakes(config: &Path, mistakes: &[String]) {
    for mistake in mistakes {
        tracing::warn!("{}: {mistake}", config.display());
    }
}

/// Creates the first master of a new cluster with certificates.
fn create_cluster(mut config: Config) -> anyhow::Result<()> {
    let masters = vec![config.listen.clone()];
    config.id = 1;
    config.cluster = format!("{:016x}", rand::random::<u64>().max(1));
    let mut founding = Founding::new(config.cluster_id(), masters);
    let credential = founding.admit(Principal::Master(config.id), "");
    let administrator = founding.admit(Principal::Client(ClientNumber(1)), "admin");
    master::prepare(&config)?;
    let file = config.dir.join(master::ADMIN_FILE);
    common_net::write_private(&file, toml::to_string(&administrator)?.as_bytes())
        .with_context(|| format!("write {}", file.display()))?;
    founding.write(&config.dir)?;
    // Commit point: the credential gives the master its identity. Until then, a rerun starts from scratch.
    master::credential::save(&config.dir, &credential)?;
    master::init(&config)?;
    println!(
        "created the new cluster {}. To join an existing one instead, delete {}, and repeat the command with --join TOKEN",
        config.cluster,
        config.dir.display()
    );
    println!(
        "start the master, and use the cluster as its administrator: cairn --cluster {} admin status",
        ops::shell::shell_quote(file)
    );
    Ok(())
}

fn recover_master(
    config: &Config,
    from: &Path,
    source: &CertificateSource,
    accepted: &AcceptedLoss,
    json: bool,
) -> anyhow::Result<()> {
    let done = master::recover(config, from, source, accepted, |awaited| match awaited {
        RecoveryProgress::AwaitingStores(missing) => {
            let missing = crate::admin::replicas::format_stores(missing);
            eprintln!("waiting for the chunk lists of {missing}; --accept-loss continues without a store");
        }
        RecoveryProgress::StoreRefused(store, refusal) => eprintln!(
            "{refusal}: {store} was started from an old copy of its directory. Start it from the latest, or continue with \
             --accept-loss {store}"
        ),
        RecoveryProgress::AwaitingJoins(token) => eprintln!(
            "Now let each chunkserver join again: stop it, delete `credential.toml` in all of its data directories, give this \
             command, and start it again:\n  cairn chunkserver --config FILE --init --join {token}"
        ),
    })?;
    if json {
        print_json(&recovered_json(config, &done, accepted));
        return Ok(());
    }
    println!("master {} has the state of {}. Start it, then add other masters.", config.id, from.display());
    let file = config.dir.join(master::credential::CREDENTIAL_FILE);
    if matches!(source, CertificateSource::NewAuthority) {
        let file = ops::shell::shell_quote(file);
        println!("Make new files for all clients: cairn --cluster {file} admin client add NAME");
    } else if file.exists() {
        println!(
            "The lost masters had the authority's private key, so a new authority replaces it. Other masters can join only after \
             `cairn admin certs rotate --finish`, which names the members that it waits for (docs/backup.md)"
        );
    }
    println!("chunks whose replicas have changed since: {}", done.moved_chunks);
    println!("chunks of unknown files, each now a file in {LOST_FOUND}: {}", done.adopted_chunks);
    if !done.purged_files.is_empty() {
        let what = "entries of the trash whose data was freed since, wholly or in part";
        println!("{}", format_files(what, &done.purged_files));
    }
    if !done.disabled_lifecycles.is_empty() {
        let what = "buckets whose lifecycle rules may be outdated, and are disabled until you set them again";
        println!("{}", format_files(what, &done.disabled_lifecycles));
    }
    if done.unnamed_files > 0 {
        println!("files that had no name yet, now in {LOST_FOUND}: {}", done.unnamed_files);
    }
    if !done.uploads.is_empty() {
        let both = |upload: &RescuedUpload| {
            [&upload.object_path[..], b" has its parts in ", &upload.parts_dir].concat()
        };
        let uploads: Vec<_> = done.uploads.iter().map(both).collect();
        println!("{}", format_files("multipart uploads, which may have been completed since", &uploads));
    }
    if done.unadopted_chunks > 0 {
        println!("chunks of unknown files that could not be put there: {}", done.unadopted_chunks);
    }
    println!(
        "{}",
        format_files("files with a missing chunk (deleted since, or lost)", &done.unreadable_files)
    );
    println!(
        "Snapshots have new identities: the next `cairn send` must be a full one, and mirrors stop. A copy may be newer."
    );
    if done.lost_in_history > 0 {
        println!("missing chunks of snapshots and of the trash: {}", done.lost_in_history);
        println!("  They count as lost until you delete those snapshots, and run `cairn admin empty-trash`.");
    }
    if !done.truncated_files.is_empty() {
        let what = "files that were truncated since (what is gone is left out, or reads as zeros)";
        println!("{}", format_files(what, &done.truncated_files));
    }
    if !done.outdated_files.is_empty() {
        println!("{}", format_files(outdated_heading(accepted), &done.outdated_files));
        println!("{}", outdated_advice(config, accepted));
    }
    if done.uncertain_chunks > 0 {
        println!(
            "chunks whose only copy or whose strips may lack later changes, if their stores were away before the loss: {}",
            done.uncertain_chunks
        );
    }
    if !done.maybe_longer_files.is_empty() && done.adopted_chunks > 0 {
        let what = format!("files that may have grown (the rest is in {LOST_FOUND})");
        println!("{}", format_files(&what, &done.maybe_longer_files));
    }
    Ok(())
}

fn outdated_heading(accepted: &AcceptedLoss) -> &'static str {
    if accepted.recent_changes {
        "files with old contents, because only outdated copies of a chunk are left"
    } else {
        "files that cannot be read, because only outdated copies of a chunk are left"
    }
}

fn outdated_advice(config: &Config, accepted: &AcceptedLoss) -> String {
    if accepted.recent_changes {
        "Compare them with a backup of the files, and delete those that are of no use.".into()
    } else {
        format!(
            "To use these copies, delete {}, and repeat the command with --accept-outdated before you start the master.",
            config.dir.display()
        )
    }
}

fn recovered_json(config: &Config, done: &RecoveryReport, accepted: &AcceptedLoss) -> Value {
    let paths = |files: &[Vec<u8>]| files.iter().map(|path| printable(path)).collect::<Vec<_>>();
    json!({
        "id": config.id,
        "moved": done.moved_chunks,
        "found": done.adopted_chunks,
        "unnamed": done.unnamed_files,
        "purged": paths(&done.purged_files),
        "disabled_lifecycles": paths(&done.disabled_lifecycles),
        "lost_in_history": done.lost_in_history,
        "uploads": Vec::from_iter(done.uploads.iter().map(|upload| json!({
            "object": String::from_utf8_lossy(&upload.object_path),
            "parts": String::from_utf8_lossy(&upload.parts_dir),
        }))),
        "left": done.unadopted_chunks,
        "missing": paths(&done.unreadable_files),
        "truncated": paths(&done.truncated_files),
        "outdated": paths(&done.outdated_files),
        "outdated_used": accepted.recent_changes,
        "to_do": (!done.outdated_files.is_empty()).then(|| outdated_advice(config, accepted)),
        "uncertain": done.uncertain_chunks,
        "maybe_longer": paths(&done.maybe_longer_files),
    })
}

/// Formats a heading with the number of files, followed by one line per file.
fn format_files(what: &str, files: &[Vec<u8>]) -> String {
    let lines = files.iter().map(|path| format!("\n  {}", printable(path)));
    format!("{what}: {}{}", files.len(), lines.collect::<String>())
}

pub fn chunkserver(Chunkserver { server, init }: Chunkserver) -> anyhow::Result<()> {
    if let Some(parent) = server.die_with_parent {
        parent::die_with_parent(parent);
    }
    let config = chunkserver::config::Config::read(&server.config).map_err(anyhow::Error::msg)?;
    if !server.worker {
        config.check_bind_address().map_err(|why| anyhow::anyhow!("{}: {why}", server.config.display()))?;
    }
    if server.print_config {
        print!("{}", toml::to_string(&config)?);
        print_mistakes(&config.mistakes());
        return Ok(());
    }
    if let Some(token) = &server.join {
        join::ensure_chunkserver_joined(&config, token)?;
        if !init {
            match join::continue_without_token()? {}
        }
        print_joined("chunkserver", &server.config, &config.data);
        return Ok(());
    }
    if server.worker {
        let _log = start_log()?;
        log_mistakes(&server.config, &config.mistakes());
        return chunkserver::run(config);
    }
    let mut worker = Command::new(std::env::current_exe()?);
    worker.arg("chunkserver").arg("--config").arg(&server.config).arg("--worker");
    worker.arg("--die-with-parent").arg(std::process::id().to_string());
    let status = parent::run(&config, worker)?;
    ensure!(status.success(), "the worker has ended: {status}");
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn listed_names_cannot_control_the_terminal() {
        let files = [b"/a".to_vec(), b"/\x1b[2J\n".to_vec()];
        assert_eq!(super::format_files("lost", &files), "lost: 2\n  /a\n  /\\x1b[2J\\n");
        assert_eq!(super::format_files("lost", &[]), "lost: 0");
    }
}
