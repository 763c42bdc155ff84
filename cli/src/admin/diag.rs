//! `cairn admin diag`: collects logs, configurations and status into a support archive, without secrets.

mod clean;

use crate::admin::doctor;
use crate::support::find_cluster;
use crate::support::output::{eprint_line, format_time, now_ns, print_json};
use anyhow::{Context, ensure};
use clean::{PathRedactor, quoted_paths, without_secrets};
use client::{Client, Config};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Commands to collect: name in the archive, arguments, and whether the output can contain file names.
const COMMANDS: [(&str, &[&str], bool); 9] = [
    ("status.json", &["--json", "admin", "status"], false),
    ("health.json", &["--json", "admin", "health"], true),
    ("servers.json", &["--json", "admin", "servers"], false),
    ("load.json", &["--json", "admin", "top", "--once"], false),
    ("slow.json", &["--json", "admin", "slow"], false),
    ("repairs.json", &["--json", "admin", "repair"], false),
    ("drains.json", &["--json", "admin", "drain"], false),
    ("maintenance.json", &["--json", "admin", "maintenance"], false),
    ("doctor.txt", &["admin", "doctor"], false),
];
/// Timeout for each of `COMMANDS`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// At most this many bytes are collected from the end of each log.
const LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Arguments with which `journalctl` prints the logs of Cairn's services.
const JOURNALCTL_ARGS: [&str; 7] = [
    "--no-pager",
    "--output=short-iso",
    "--lines=50000",
    "--unit",
    "cairn-master",
    "--unit",
    "cairn-chunkserver",
];
/// Timeout for fetching a server's metrics, and for resolving paths to file ids.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a server's metrics in bytes.
const METRICS_BYTES_MAX: u64 = 16 * 1024 * 1024;
const RESOLVED_PATHS_MAX: usize = 100;

struct ArchiveFile {
    name: String,
    text: String,
    has_paths: bool,
}

pub async fn run(
    cluster: &Option<String>,
    file: Option<PathBuf>,
    names: bool,
    json: bool,
) -> anyhow::Result<()> {
    let time = format_time(now_ns()).replace(' ', "-").replace(':', "");
    let top = format!("cairn-diag-{time}");
    let file = file.unwrap_or_else(|| format!("{top}.tar.gz").into());
    ensure!(!file.exists(), "{} exists: remove it, or name another file", file.display());

    eprint_line(format_args!("cairn: collecting; this takes half a minute if the masters do not answer"));
    let configs = config_paths(cluster);
    let mut parts = collect_files(cluster, &configs).await;
    let mut cleaner = None;
    if !names {
        let local = local_directories(cluster, &configs);
        cleaner = Some(PathRedactor { local_dirs: local, file_ids: resolve_file_ids(cluster, &parts).await });
    }
    for part in &mut parts {
        part.text = without_secrets(&part.text);
        if let Some(cleaner) = cleaner.as_ref().filter(|_| part.has_paths) {
            part.text = cleaner.redact(&part.text);
        }
    }
    write_archive(&file, &top, &parts)?;
    let shown = file.display();
    match json {
        true => print_json(
            &json!({"file": file, "parts": parts.iter().map(|part| &part.name).collect::<Vec<_>>()}),
        ),
        false if names => println!("{shown} contains no keys, but names of files and machines"),
        false => {
            println!("{shown} contains no keys and no names of files, but those of machines and clients")
        }
    }
    Ok(())
}

/// The directories of the servers that `cairn up` started on this machine.
fn local_server_dirs(cluster: &Option<String>) -> Vec<PathBuf> {
    let dir = find_cluster::cluster_dir(cluster);
    let entries = dir.and_then(|dir| std::fs::read_dir(dir).ok()).into_iter().flatten().flatten();
    let mut servers: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
    servers.sort();
    servers
}

/// Paths of the servers' configuration files on this machine.
fn config_paths(cluster: &Option<String>) -> Vec<PathBuf> {
    let of_up = local_server_dirs(cluster).into_iter().map(|dir| dir.join("config.toml"));
    doctor::configs_or_default(&[]).into_iter().chain(of_up.filter(|path| path.is_file())).collect()
}

fn read_toml(config: &Path) -> toml::Table {
    std::fs::read_to_string(config).ok().and_then(|text| toml::from_str(&text).ok()).unwrap_or_default()
}

/// Directories of this machine that may appear in logs.
fn local_directories(cluster: &Option<String>, configs: &[PathBuf]) -> Vec<String> {
    let mut found: Vec<String> = vec!["/etc/cairn".into()];
    for config in configs {
        let table = read_toml(config);
        let data = table.get("data").and_then(|data| data.as_array()).into_iter().flatten();
        let named = table.get("dir").into_iter().chain(data).filter_map(|dir| dir.as_str());
        found.extend(named.filter(|dir| dir.starts_with('/')).map(str::to_owned));
    }
    let dir = find_cluster::cluster_dir(cluster).and_then(|dir| std::path::absolute(dir).ok());
    found.extend(dir.map(|dir| dir.to_string_lossy().into_owned()));
    found
}

async fn collect_files(cluster: &Option<String>, configs: &[PathBuf]) -> Vec<ArchiveFile> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let version = format!("cairn {}\nLinux {release}", common::version());
    let mut parts = vec![ArchiveFile { name: "version.txt".into(), text: version, has_paths: false }];
    // Run the commands concurrently: if the masters are down, each command waits until its deadline.
    let commands = COMMANDS.map(|(name, args, has_paths)| async move {
        ArchiveFile { name: name.into(), text: cairn_output(cluster, args).await, has_paths }
    });
    parts.extend(futures::future::join_all(commands).await);
    for (number, config) in (1..).zip(configs) {
        let text = std::fs::read_to_string(config).unwrap_or_else(|error| error.to_string());
        let text = format!("# {}\n{text}", config.display());
        parts.push(ArchiveFile { name: format!("config/{number}.toml"), text, has_paths: false });
        if let Some(addr) = read_toml(config).get("http").and_then(|addr| addr.as_str()) {
            let text = fetch_metrics(addr).await.unwrap_or_else(|error| format!("{addr}: {error:#}\n"));
            parts.push(ArchiveFile { name: format!("metrics/{number}.txt"), text, has_paths: false });
        }
    }
    for dir in local_server_dirs(cluster) {
        let log = dir.join("log.txt");
        if log.is_file() {
            let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let text = read_tail(&log).unwrap_or_else(|error| error.to_string());
            parts.push(ArchiveFile { name: format!("log/{name}.txt"), text, has_paths: true });
        }
    }
    if doctor::DEFAULT_CONFIGS.iter().any(|config| Path::new(config).exists()) {
        let text = program_output("journalctl".as_ref(), Vec::from(JOURNALCTL_ARGS.map(String::from))).await;
        parts.push(ArchiveFile { name: "log/services.txt".into(), text, has_paths: true });
    }
    parts
}

/// Runs a `cairn` command in a subprocess, so that a crash or hang does not stop the collection.
async fn cairn_output(cluster: &Option<String>, args: &[&str]) -> String {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => return format!("cannot find this program: {error}\n"),
    };
    let cluster = cluster.iter().flat_map(|cluster| ["--cluster".to_owned(), cluster.clone()]);
    program_output(&program, cluster.chain(args.iter().map(|arg| (*arg).to_owned())).collect()).await
}

async fn program_output(program: &Path, args: Vec<String>) -> String {
    let mut command = tokio::process::Command::new(program);
    command.args(&args).stdin(Stdio::null()).kill_on_drop(true);
    match tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await {
        Ok(Ok(out)) => String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned(),
        Ok(Err(error)) => format!("cannot run {}: {error}\n", program.display()),
        Err(_) => format!("no result within {} s\n", COMMAND_TIMEOUT.as_secs()),
    }
}

async fn fetch_metrics(addr: &str) -> anyhow::Result<String> {
    let fetch = async {
        let mut stream = tokio::net::TcpStream::connect(addr).await?;
        stream.write_all(format!("GET /metrics HTTP/1.1\r\nHost: {addr}\r\n\r\n").as_bytes()).await?;
        let mut response = vec![];
        stream.take(METRICS_BYTES_MAX).read_to_end(&mut response).await?;
        std::io::Result::Ok(response)
    };
    let response = tokio::time::timeout(REPLY_TIMEOUT, fetch).await.context("no answer")??;
    let response = String::from_utf8_lossy(&response);
    let (_, body) = response.split_once("\r\n\r\n").context("the answer is incomplete")?;
    Ok(body.to_owned())
}

fn read_tail(log: &Path) -> std::io::Result<String> {
    let mut file = File::open(log)?;
    let start = file.metadata()?.len().saturating_sub(LOG_BYTES_MAX);
    file.seek(SeekFrom::Start(start))?;
    let mut text = vec![];
    file.take(LOG_BYTES_MAX).read_to_end(&mut text)?;
    let text = String::from_utf8_lossy(&text);
    // Skip the partial first line, in which file names could not be recognized and redacted.
    let whole = if start > 0 { text.split_once('\n').map_or("", |(_, whole)| whole) } else { &text };
    Ok(whole.to_owned())
}

/// Resolves the paths in the commands' output to file ids. Empty if the masters are unreachable.
async fn resolve_file_ids(cluster: &Option<String>, parts: &[ArchiveFile]) -> BTreeMap<String, String> {
    let of_commands = parts.iter().filter(|part| part.has_paths && part.name.ends_with(".json"));
    let paths: BTreeSet<String> = of_commands.flat_map(|part| quoted_paths(&part.text)).collect();
    let mut found = BTreeMap::new();
    let config = find_cluster::find(cluster).ok().filter(|_| !paths.is_empty());
    let client = config.and_then(|config| Client::new(Config { deadline: REPLY_TIMEOUT, ..config }).ok());
    let Some(client) = client else { return found };
    let look = async {
        for path in paths.into_iter().take(RESOLVED_PATHS_MAX) {
            if let Ok(attr) = client.lookup(path.as_bytes()).await {
                found.insert(path, attr.file.to_string());
            }
        }
    };
    // A timeout is harmless: paths without a known id are redacted, too.
    let _ = tokio::time::timeout(REPLY_TIMEOUT, look).await;
    found
}

/// Packs the parts into a new archive that only its owner can read. Runs `tar`, which all supported systems
/// have.
fn write_archive(file: &Path, top: &str, parts: &[ArchiveFile]) -> anyhow::Result<()> {
    let dir = tempfile::tempdir().context("make a temporary directory")?;
    for part in parts {
        let path = dir.path().join(top).join(&part.name);
        std::fs::create_dir_all(path.parent().unwrap_or(dir.path())).context("write the archive's files")?;
        std::fs::write(&path, &part.text).with_context(|| format!("write {}", path.display()))?;
    }
    let archive = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file);
    let archive = archive.with_context(|| format!("create {}", file.display()))?;
    let mut tar = std::process::Command::new("tar");
    tar.args(["--create", "--gzip", "--file=-", "--directory"]).arg(dir.path()).arg(top).stdout(archive);
    let packed = tar.output().context("run tar: is it installed?").and_then(|out| {
        ensure!(out.status.success(), "tar has failed: {}", String::from_utf8_lossy(&out.stderr).trim());
        Ok(())
    });
    if packed.is_err() {
        // Remove the incomplete archive. The caller gets the error of `tar`.
        let _ = std::fs::remove_file(file);
    }
    packed
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn an_archive_is_private_and_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.tar.gz");
        let part =
            |name: &str| ArchiveFile { name: name.into(), text: format!("this is {name}"), has_paths: false };
        let parts = [part("one.txt"), part("log/two.txt")];
        write_archive(&file, "top", &parts).unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let mut tar = std::process::Command::new("tar");
        let out = tar.arg("-xzOf").arg(&file).arg("top/log/two.txt").output().unwrap();
        assert_eq!(String::from_utf8_lossy(&out.stdout), "this is log/two.txt");
        let before = std::fs::read(&file).unwrap();
        assert!(write_archive(&file, "top", &[]).is_err());
        assert_eq!(std::fs::read(&file).unwrap(), before);
    }
}
