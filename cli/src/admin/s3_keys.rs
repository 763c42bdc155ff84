//! S3 keys in `cairn admin client`: makes and shows them.

pub mod env_file;

use crate::admin::certificates::{self, RootPaths, format_expiry};
use crate::args::NewClient;
use crate::support::output::print_json;
use anyhow::ensure;
use client::Client;
use common::wire::s3_keys::{NewS3Key, S3KeyItem};
use common::{FileId, Principal, Secret};
use env_file::KeyPair;
use ops::shell::shell_quote;
use serde_json::json;

/// Fails without a client certificate, since in an open cluster the masters cannot authenticate a gateway.
pub fn ensure_certificate(client: &Client) -> anyhow::Result<()> {
    ensure!(
        client.admin().has_certificate(),
        "S3 keys and gateways need a cluster with certificates. If this one is open, `cairn admin security permissive` \
         gives it some, and its clients go on as before. Otherwise name a credential file with --cluster"
    );
    Ok(())
}

/// An S3 key that reads and writes everything, and does not expire.
pub fn unrestricted_key(name: String, pair: &KeyPair) -> NewS3Key {
    let id = pair.id.clone();
    let secret = Secret(pair.secret.clone().into_bytes());
    NewS3Key { name, id, secret, root: FileId::ROOT, write: true, ms: None }
}

/// Adds an S3 key limited to `root`, and writes it to a file unless it was imported with `--from`.
pub async fn add(client: &Client, new: &NewClient, root: FileId, json: bool) -> anyhow::Result<()> {
    let name = &new.name;
    let (pair, file) = match &new.from {
        Some(from) => (KeyPair::read(from)?, None),
        None => (KeyPair::random(), Some(certificates::prepare_credential_file(name, "env")?)),
    };
    let key = NewS3Key {
        root,
        write: !new.read_only,
        ms: new.lifetime_ms(),
        ..unrestricted_key(name.clone(), &pair)
    };
    let who = Principal::Client(client.admin().add_s3_key(key).await?);
    let path = match file {
        Some((path, file)) => {
            certificates::write_credential_file(client, who, name, file, &pair.to_exports()).await?;
            Some(path)
        }
        None => None,
    };
    match (json, path) {
        (true, path) => {
            print_json(
                &json!({"member": who.to_string(), "name": name, "file": path, "access_key_id": pair.id}),
            );
        }
        (false, Some(path)) => println!(
            "wrote {}, which `. ./{}` reads into a shell. Gateways accept it within 10 s. Keep it secret, and keep a \
             copy: backups have no S3 keys",
            path.display(),
            shell_quote(&path)
        ),
        (false, None) => println!("added the S3 key {} as {name}. Gateways accept it within 10 s", pair.id),
    }
    Ok(())
}

/// Prints an S3 key, in the columns and with the fields of other clients.
pub fn show(key: &S3KeyItem, roots: &RootPaths, json: bool) {
    let S3KeyItem { client, name, id, root, write, ms } = key;
    let who = Principal::Client(*client).to_string();
    let root = Some(root).filter(|root| **root != FileId::ROOT);
    if json {
        print_json(&json!({
            "member": who, "name": name, "key": null, "write": write, "admin": false,
            "root": root.map(FileId::to_string), "left_ms": ms, "last_addr": null, "last_use_ms": null,
            "root_path": root.and_then(|root| roots.path(*root)), "connected": [],
            "outdated": false, "gateway": false, "access_key_id": id, "keep_history": false,
        }));
        return;
    }
    let may = if *write { "read and write" } else { "read-only" };
    let within = root.map_or(String::new(), |root| format!(", only in {}", roots.path_or_id(*root)));
    println!("{who:<9} {name:<20} {may:<15} S3 key {id}{within}{}", format_expiry(*ms));
}
