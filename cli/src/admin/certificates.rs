//! `cairn admin client` and `cairn admin certs`: the members of a cluster with certificates.

use crate::admin::{caps, s3_keys, top};
use crate::args::{CertsCommand, ClientCommand, DAY_MS, NewClient};
use crate::support::failures::code_of;
use crate::support::output::{eprint_line, print_as, print_json, printable};
use crate::support::paths::follow_path;
use anyhow::{Context, anyhow, bail, ensure};
use client::{Cap, Client, ClientFile, FileKind, Security};
use common::wire::access::{MemberItem, Rights, Role};
use common::wire::figures::clients::ClientLoad;
use common::wire::path::inode_path;
use common::{ClientNumber, Code, FileId, Principal};
use ops::files::NewPrivateFile;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::PathBuf;

pub async fn run_client_command(client: &Client, command: ClientCommand, json: bool) -> anyhow::Result<()> {
    match command {
        ClientCommand::Add { new, keep_history } => add_client(client, &new, keep_history, json).await,
        ClientCommand::Evict { mount } => super::locks::evict(client, &mount, json).await,
        ClientCommand::List => {
            let members = client.admin().members().await?;
            let clients = members.iter().filter(|member| matches!(member.who, Principal::Client(_)));
            print_members(client, clients, json).await?;
            let keys = client.admin().list_s3_keys(None).await?;
            let roots = RootPaths::find(client, keys.iter().map(|key| key.root)).await?;
            keys.iter().for_each(|key| s3_keys::show(key, &roots, json));
            Ok(())
        }
        ClientCommand::Limit { name: None, .. } => caps::list(client, json).await,
        ClientCommand::Limit { name: Some(name), bytes, requests, remove } => {
            caps::of_client(client, &name, Cap { bytes, requests }, remove, json).await
        }
        ClientCommand::Remove { name, yes } => {
            let who = Principal::Client(find_client(client, &name).await?);
            if client.admin().principal() == Some(who) && !yes {
                bail!(
                    "{name} is the client whose credential file you use: --yes removes it, and ends your own access"
                );
            }
            remove_member(client, who, &name, json).await
        }
    }
}

/// The number of the client or S3 key with this name.
pub async fn find_client(client: &Client, name: &str) -> anyhow::Result<ClientNumber> {
    let named = client.admin().members().await?.into_iter().find_map(|member| match member.who {
        Principal::Client(number) if member.name == name => Some(number),
        _ => None,
    });
    if let Some(number) = named {
        return Ok(number);
    }
    let key = client.admin().list_s3_keys(None).await?.into_iter().find(|key| key.name == name);
    Ok(key.with_context(|| format!("{name}: no such client; see `cairn admin client list`"))?.client)
}

pub async fn run_certs_command(
    client: &Client,
    command: Option<CertsCommand>,
    json: bool,
) -> anyhow::Result<()> {
    match command {
        None => print_members(client, client.admin().members().await?.iter(), json).await,
        Some(CertsCommand::Revoke { member }) => {
            let member = super::names::member(client, &member).await?;
            let removed = remove_member(client, member, &member.to_string(), json).await;
            removed.map_err(|error| match code_of(&error) {
                Some(Code::NotFound) => {
                    anyhow!("{member}: no such member; `cairn admin certs` lists them")
                }
                _ => error,
            })
        }
        Some(CertsCommand::Rotate { finish: false, .. }) => {
            client.admin().rotate_authority().await?;
            let text = "servers and clients get new certificates, clients within an hour. `cairn admin certs` shows who has \
                        an old one; `cairn admin certs rotate --finish` ends its use";
            print_as(json, &json!({"rotation": "begun"}), text);
            Ok(())
        }
        Some(CertsCommand::Rotate { finish: true, force }) => {
            // Finishing invalidates old certificates, so renew this client's first, or the administrator
            // could be locked out.
            client.admin().renew_now().await.map_err(anyhow::Error::msg)?;
            client.admin().finish_rotation(force).await?;
            print_as(json, &json!({"rotation": "finished"}), "old certificates are not valid any more");
            Ok(())
        }
    }
}

/// The directory to which a client shall be limited: its id, and its path for the credential file.
async fn resolve_root(client: &Client, typed: &OsStr) -> anyhow::Result<(FileId, String)> {
    let (path, attr) = follow_path(client, typed).await?;
    ensure!(attr.kind == FileKind::Directory, "--path {}: not a directory", printable(&path));
    // A credential file must be UTF-8, so a directory with a non-UTF-8 path is named by its id.
    let id = || String::from_utf8_lossy(&inode_path(attr.file)).into_owned();
    Ok((attr.file, String::from_utf8(path).unwrap_or_else(|_| id())))
}

pub async fn print_join_token(client: &Client, masters: bool, json: bool) -> anyhow::Result<()> {
    let token = client.admin().make_join_token(masters).await?;
    print_as(json, &json!({"token": token}), &token);
    Ok(())
}

/// Adds a client, a gateway or an S3 key, and writes its file.
async fn add_client(client: &Client, new: &NewClient, keeps_history: bool, json: bool) -> anyhow::Result<()> {
    let name = &new.name;
    if name.is_empty() || name.contains('/') {
        bail!("{name:?}: the name of a client is not empty, and contains no slash");
    }
    if new.s3 || new.gateway {
        s3_keys::ensure_certificate(client)?;
    }
    let directory = match &new.path {
        Some(path) => Some(resolve_root(client, path).await?),
        None => None,
    };
    let root = directory.as_ref().map_or(FileId::ROOT, |(root, _)| *root);
    if new.s3 {
        return s3_keys::add(client, new, root, json).await;
    }
    if directory.is_some() && root == FileId::ROOT {
        bail!("--path /: this is the whole cluster; leave the option out");
    }
    let role = match new.gateway {
        true => Role::Gateway { root, ms: new.lifetime_ms() },
        false if keeps_history => Role::HistoryKeeper { root, ms: new.lifetime_ms() },
        false => Role::Client {
            rights: Rights { root, write: !new.read_only, admin: new.admin },
            ms: new.lifetime_ms(),
        },
    };
    let (path, file) = prepare_credential_file(name, "toml")?;
    let (who, credential) = client.admin().admit(name, role).await?;
    let credential = ClientFile { path: directory.map(|(_, path)| path), ..credential };
    write_credential_file(client, who, name, file, &toml::to_string(&credential)?).await?;
    if json {
        print_json(&json!({"member": who.to_string(), "name": name, "file": path}))
    } else {
        println!(
            "wrote {}, with which {name} can {}. It contains a private key: keep it secret",
            path.display(),
            if new.gateway { "run `cairn s3`" } else { "use the cluster" }
        )
    }
    // The credential file is already written, so a failure of this query is ignored.
    let is_limited = new.read_only || keeps_history || root != FileId::ROOT;
    if is_limited && matches!(client.admin().security().await, Ok(Security::Permissive)) {
        eprint_line(format_args!(
            "cairn: callers without a certificate are still served, so these limits take effect with \
             `cairn admin security required`"
        ));
    }
    Ok(())
}

/// Prepares the credential file before the client is added, so that no client is added without a file.
pub fn prepare_credential_file(name: &str, extension: &str) -> anyhow::Result<(PathBuf, NewPrivateFile)> {
    let path = PathBuf::from(format!("{name}.{extension}"));
    if path.symlink_metadata().is_ok() {
        bail!(
            "{}: the file exists already. If no client uses it any more, delete it, and repeat this",
            path.display()
        );
    }
    let file = NewPrivateFile::begin(&path)?;
    Ok((path, file))
}

/// Writes the file of a client that was just added. If that fails, the client is removed.
pub async fn write_credential_file(
    client: &Client,
    who: Principal,
    name: &str,
    file: NewPrivateFile,
    text: &str,
) -> anyhow::Result<()> {
    let Err(error) = file.finish(text) else { return Ok(()) };
    Err(match client.admin().remove_member(who).await {
        Ok(()) => error,
        Err(left) => error.context(format!("{name} was added, and cannot be removed ({left}); file")),
    })
}

async fn remove_member(client: &Client, who: Principal, name: &str, json: bool) -> anyhow::Result<()> {
    let known: Vec<String> = match who {
        Principal::Client(id) => {
            client.admin().list_s3_keys(Some(id)).await?.into_iter().map(|key| key.name).collect()
        }
        Principal::Master(_) | Principal::Server(_) => vec![],
    };
    client.admin().remove_member(who).await?;
    match (json, known.is_empty()) {
        (true, true) => print_json(&json!({"member": who.to_string(), "name": name, "removed": true})),
        (true, false) => {
            print_json(&json!({"member": who.to_string(), "name": name, "removed": true, "s3_keys": known}));
        }
        (false, true) => println!("{name} was removed"),
        (false, false) => println!(
            "{name} was removed. It knew the secrets of these S3 keys, and of any that were moved out of its \
             directory. Replace them unless you still trust its machine: {}",
            known.join(", ")
        ),
    }
    Ok(())
}

/// Formats the expiry of a client's access as a suffix for the client list.
pub fn format_expiry(ms: Option<u64>) -> String {
    ms.map_or(String::new(), |ms| format!(", ends in {:.1} days", ms as f64 / DAY_MS as f64))
}

/// The paths of the directories to which members are limited.
pub struct RootPaths(BTreeMap<FileId, Vec<u8>>);

impl RootPaths {
    async fn find(client: &Client, roots: impl Iterator<Item = FileId>) -> client::Result<RootPaths> {
        let roots: Vec<FileId> = BTreeSet::from_iter(roots).into_iter().collect();
        Ok(RootPaths(client.admin().paths_of_directories(&roots).await?))
    }

    /// The path of `root`. `None` if the directory is deleted, or if the masters are too old to report paths.
    pub fn path(&self, root: FileId) -> Option<String> {
        self.0.get(&root).map(|path| printable(path))
    }

    /// The path of `root`, or its id if the path is unknown.
    pub fn path_or_id(&self, root: FileId) -> String {
        self.path(root).unwrap_or_else(|| root.to_string())
    }
}

async fn print_members<'a>(
    client: &Client,
    members: impl Iterator<Item = &'a MemberItem> + Clone,
    json: bool,
) -> anyhow::Result<()> {
    let gateways = client.admin().gateways().await?;
    let keepers = client.admin().history_keepers().await?;
    let roots =
        RootPaths::find(client, members.clone().filter_map(|member| Some(member.rights?.root))).await?;
    let loads = client.admin().client_loads().await?.unwrap_or_default();
    for MemberItem { who, key, name, rights, ms, last_use, is_outdated } in members {
        let root = rights.map(|rights| rights.root).filter(|root| *root != FileId::ROOT);
        let is_gateway = matches!(who, Principal::Client(id) if gateways.contains(id));
        let keeps_history = matches!(who, Principal::Client(id) if keepers.contains(id));
        let connected = loads.iter().filter(|load| load.who == Some(*who) && load.connections > 0);
        if json {
            print_json(&json!({
                "root_path": root.and_then(|root| roots.path(root)),
                "connected": Vec::from_iter(connected.map(top::clients::as_json)),
                "member": who.to_string(), "name": name, "key": key.to_string(),
                "write": rights.map(|rights| rights.write), "admin": rights.map(|rights| rights.admin),
                "root": root.map(|root| root.to_string()),
                "left_ms": ms, "last_addr": last_use.as_ref().map(|(addr, _)| addr),
                "last_use_ms": last_use.as_ref().map(|(_, ms)| ms), "outdated": is_outdated,
                "gateway": is_gateway, "access_key_id": null, "keep_history": keeps_history,
            }));
            continue;
        }
        let may = rights.map_or("", |rights| match (rights.write, rights.admin) {
            _ if is_gateway => "S3 gateway",
            (true, true) => "administrator",
            (true, false) => "read and write",
            (false, true) => "read-only, administrator",
            (false, false) => "read-only",
        });
        let used = match last_use {
            Some((addr, ms)) => format!("used {} s ago from {addr}", ms / 1000),
            None => "not used since this master leads".into(),
        };
        let end = format_expiry(*ms);
        let within = root.map_or(String::new(), |root| format!(", only in {}", roots.path_or_id(root)));
        let keeps = if keeps_history { ", keeps history" } else { "" };
        let old = if *is_outdated { ", has an old certificate" } else { "" };
        let connected = format_connections(&Vec::from_iter(connected));
        println!("{:<9} {name:<20} {may:<15} {used}{within}{keeps}{end}{old}{connected}", who.to_string());
    }
    Ok(())
}

/// Formats the connected processes of a client as a suffix for the client list.
fn format_connections(loads: &[&ClientLoad]) -> String {
    const NAMED_MAX: usize = 3;
    let named = loads.iter().take(NAMED_MAX).map(|load| match load.process {
        Some(_) => {
            format!("; connected from {}: {}, version {}", load.addr_and_host(), load.program(), load.build())
        }
        None => format!("; connected from {}", load.addr_and_host()),
    });
    named
        .chain((loads.len() > NAMED_MAX).then(|| format!("; and {} more", loads.len() - NAMED_MAX)))
        .collect()
}
