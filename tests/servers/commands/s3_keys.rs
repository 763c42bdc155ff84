//! Tests of S3 keys and gateways as administrators handle them, and of the commands that start a gateway.

use crate::support::cairn;
use crate::support::permit::Permit;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use client::{Client, Config};
use common::wire::s3_keys::{NewS3Key, S3_KEY_PAGE_MAX};
use common::{Code, FileId, Secret};
use futures::{StreamExt, TryStreamExt};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// A command in a directory, with the words of `line` as its arguments.
fn command(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(cairn());
    command
        .env_remove("CAIRN_CLUSTER")
        .env_remove("CAIRN_SECURITY")
        .env("XDG_CONFIG_HOME", dir.join("config"));
    command.current_dir(dir).args(line.split(' '));
    command
}

/// Runs a command that must succeed or fail, and returns all that it has printed.
fn said(dir: &Path, line: &str, succeeds: bool) -> String {
    let out = command(dir, line).output().unwrap();
    let said = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
    assert_eq!(out.status.success(), succeeds, "{line}: {said}");
    said
}

/// Runs a command of the administrator, in the cluster's directory.
fn admin(c: &TestCluster, line: &str) -> String {
    said(c.cluster.dir(), &format!("--cluster . {line}"), true)
}

fn refused(c: &TestCluster, line: &str) -> String {
    said(c.cluster.dir(), &format!("--cluster . {line}"), false)
}

/// What a shell makes of a variable in a file.
fn variable(file: &Path, name: &str) -> String {
    let out =
        Command::new("sh").args(["-c", ". \"$0\" && printenv \"$1\""]).arg(file).arg(name).output().unwrap();
    assert!(out.status.success(), "{name}: {out:?}");
    String::from_utf8(out.stdout).unwrap().trim_end().into()
}

fn mode(file: &Path) -> u32 {
    file.metadata().unwrap().permissions().mode() & 0o777
}

fn client_of(c: &TestCluster, name: &str) -> Client {
    let file = client::read_client_file(&c.cluster.dir().join(format!("{name}.toml"))).unwrap();
    c.runtime.block_on(Client::connect(Config::of_file(&file).unwrap())).unwrap()
}

fn names(c: &TestCluster, client: &Client) -> Result<Vec<String>, Option<Code>> {
    let keys = c.runtime.block_on(client.admin().s3_keys()).map_err(|error| error.code())?;
    Ok(keys.into_iter().map(|key| key.name).collect())
}

fn new_key(name: String, ms: Option<u64>) -> NewS3Key {
    let id = format!("ID-{name}");
    let secret = Secret(b"not-very-secret".into());
    NewS3Key { name, id, secret, root: FileId::ROOT, write: true, ms }
}

/// The answer to a request by HTTP.
fn get(addr: &str, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).map(|_| answer)
}

#[test]
fn only_gateways_get_s3_keys_and_only_those_within_their_directory() {
    let c = TestCluster::start(1, 1);
    let dir = c.cluster.dir();
    admin(&c, "mkdir -p /objects/in /other");
    for line in [
        "whole --gateway",
        "part --gateway --path /objects",
        "ordinary",
        "reader --read-only",
        "limited --path /objects",
        "in --s3 --path /objects/in --read-only --days 2",
        "out --s3 --path /other",
        "all --s3 --path /",
    ] {
        admin(&c, &format!("admin client add {line}"));
    }
    let whole = client_of(&c, "whole");
    let part = client_of(&c, "part");
    assert_eq!(names(&c, &whole).unwrap(), ["in", "out", "all"]);
    let env = dir.join("in.env");
    let id = variable(&env, "AWS_ACCESS_KEY_ID");
    let secret = variable(&env, "AWS_SECRET_ACCESS_KEY");
    let got = c.runtime.block_on(part.admin().s3_keys()).unwrap();
    let got: Vec<_> = got.iter().map(|key| (&key.id, &key.secret.0[..], key.write)).collect();
    assert_eq!((got, mode(&env)), (vec![(&id, secret.as_bytes(), false)], 0o600));
    for other in ["ordinary", "reader", "limited", "cluster"] {
        assert_eq!(names(&c, &client_of(&c, other)), Err(Some(Code::NoRight)), "{other}");
    }
    for line in ["add mine --s3 --path /objects", "add mine --gateway", "list", "remove in"] {
        for file in ["whole.toml", "part.toml"] {
            assert!(said(dir, &format!("--cluster {file} admin client {line}"), false).contains("[51]"));
        }
    }

    let list = admin(&c, "--json admin client list");
    let rows: Vec<Value> = list.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let row = |name: &str| rows.iter().find(|row| row["name"] == name).unwrap();
    assert!(row("part")["gateway"] == true && row("ordinary")["gateway"] == false);
    assert!(row("in")["access_key_id"] == *id && row("in")["left_ms"].as_u64() > Some(86_400_000), "{list}");
    assert!(admin(&c, "admin client list").contains(&format!("S3 key {id}, only in")));

    admin(&c, "admin backup masters.backup");
    let log = || std::fs::read_to_string(dir.join("m1/log.txt")).unwrap();
    until("the audit log does not name the S3 key", || log().contains("S3 key in,"));
    let backup = String::from_utf8_lossy(&std::fs::read(dir.join("masters.backup")).unwrap()).into_owned();
    assert!(backup.contains("ordinary") && [backup, log(), list].iter().all(|text| !text.contains(&secret)));

    // A removed S3 key comes back only from its file.
    assert!(refused(&c, "admin client add again --s3 --path / --from in.env").contains("the S3 key in has"));
    admin(&c, "admin client remove in");
    assert!(names(&c, &part).unwrap().is_empty());
    assert!(refused(&c, "admin client add in --s3 --path /objects").contains("in.env: the file exists"));
    assert!(refused(&c, "admin client add in --s3 --path / --from part.toml").contains("AWS_ACCESS_KEY_ID"));
    admin(&c, "admin client add in --s3 --path /objects --from in.env");
    assert_eq!(c.runtime.block_on(part.admin().s3_keys()).unwrap()[0].secret.0, secret.as_bytes());

    assert!(admin(&c, "admin client remove part").ends_with("its machine: in\n"));
    assert_eq!(names(&c, &part), Err(Some(Code::CredentialRemoved)));
    assert_eq!(admin(&c, "admin client remove ordinary"), "ordinary was removed\n");

    c.runtime.block_on(c.client.admin().add_s3_key(new_key("brief".into(), Some(1)))).unwrap();
    until("the masters keep an expired S3 key", || !admin(&c, "admin client list").contains("brief"));
    assert_eq!(names(&c, &whole).unwrap(), ["out", "all", "in"]);

    let adds = futures::stream::iter(0..S3_KEY_PAGE_MAX)
        .map(|n| c.client.admin().add_s3_key(new_key(format!("k{n}"), None)));
    c.runtime.block_on(adds.buffer_unordered(32).try_collect::<Vec<_>>()).unwrap();
    assert_eq!(names(&c, &whole).unwrap().len(), S3_KEY_PAGE_MAX + 3, "they are on two pages");
    assert_eq!(c.runtime.block_on(c.client.admin().list_s3_keys(None)).unwrap().len(), S3_KEY_PAGE_MAX + 3);
}

#[test]
fn an_open_cluster_names_the_way_to_s3_keys() {
    let c = TestCluster::start_open(1, 1);
    for line in
        ["admin client add a --s3 --path /", "admin client add a --gateway", "s3 --listen 127.0.0.1:0"]
    {
        assert!(refused(&c, line).contains("`cairn admin security permissive`"), "{line}");
    }
}

/// Kills its process if a test fails.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn a_gateway_says_when_it_is_ready_and_ends_by_a_signal() {
    let c = TestCluster::start(1, 1);
    let dir = c.cluster.dir();
    admin(&c, "admin client add gw --gateway");
    assert!(refused(&c, "s3 --listen 192.0.2.1:9000").contains("--plain"));
    assert!(refused(&c, "s3 --listen 127.0.0.1:0").contains("--gateway"), "an administrator is no gateway");

    let systemd = UnixDatagram::bind(dir.join("notify")).unwrap();
    systemd.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let http = ops::cluster::Ports::any_free([127, 0, 9, 1].into()).unwrap().to_string();
    let mut command = command(dir, &format!("--cluster gw.toml s3 --listen 127.0.0.1:0 --http {http}"));
    command.env("NOTIFY_SOCKET", dir.join("notify")).env("CAIRN_LOG", "warn").stdout(Stdio::piped());
    let mut gateway = Running(command.spawn().unwrap());
    let line = BufReader::new(gateway.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let addr = line.strip_prefix("serving S3 on http://").unwrap();
    assert_eq!(systemd.recv(&mut [0; 16]).unwrap(), "READY=1".len());
    assert!(get(addr, "/").unwrap().starts_with("HTTP/1.1 403"), "the request has no signature");
    until("it is not ready", || get(&http, "/readyz").is_ok_and(|answer| answer.starts_with("HTTP/1.1 200")));
    let metrics = get(&http, "/metrics").unwrap();
    assert!(metrics.contains("\ncairn_s3_ready ") && metrics.contains("\nprocess_"), "{metrics}");
    let second = said(dir, &format!("--cluster gw.toml s3 --listen {addr}"), false);
    assert!(second.contains(&format!("{addr} is in use")), "{second}");

    ops::cluster::signal(gateway.0.id(), "TERM").unwrap();
    assert!(gateway.0.wait().unwrap().success());
}

/// Stops the cluster in its directory if a test fails.
struct Home(TempDir);

impl Drop for Home {
    fn drop(&mut self) {
        let _ = command(self.0.path(), "down").output();
    }
}

#[test]
fn up_keeps_its_gateway_with_address_and_s3_key() {
    let _permit = Permit::take();
    let home = Home(TempDir::new().unwrap());
    let dir = home.0.path();
    let up = "up --detach --masters 1 --chunkservers 1 --segment-bytes 33554432 --log-segment-bytes 8388608";
    assert!(said(dir, &format!("{up} --s3 192.0.2.1:9000"), false).contains("`cairn s3`"));
    // No other test uses this address, so the port stays free between two starts.
    let with_s3 = format!("{up} --s3 127.0.9.2:0");
    let first = said(dir, &with_s3, true);
    let env = dir.join("cairn-data/gateway/env");
    let text = std::fs::read_to_string(&env).unwrap();
    let url = variable(&env, "AWS_ENDPOINT_URL");
    let addr = url.strip_prefix("http://").unwrap();
    let is_served = || get(addr, "/").is_ok_and(|answer| answer.starts_with("HTTP/1.1 403"));
    assert!(is_served() && first.contains(&url) && first.contains("cairn-data/gateway/env"), "{first}");
    assert_eq!((variable(&env, "AWS_REGION"), mode(&env)), ("us-east-1".into(), 0o600));
    said(dir, "admin certs rotate", true);
    let gateway = || {
        said(dir, "admin client list", true).lines().nth(1).unwrap().split(" S3 ").next().map(String::from)
    };
    let before = gateway();
    said(dir, "down", true);
    assert!(TcpStream::connect(addr).is_err());

    said(dir, &with_s3, true);
    assert!(is_served() && std::fs::read_to_string(&env).unwrap() == text);
    assert_eq!(gateway(), before, "its certificate is valid until the rotation ends");
    let list = said(dir, "admin client list", true);
    let own: Vec<&str> = list.split_whitespace().filter(|word| word.starts_with("up-")).collect();
    assert_eq!(own.len(), 2, "one gateway and one S3 key: {list}");
    for name in own {
        said(dir, &format!("admin client remove {name}"), true);
    }
    said(dir, "down", true);

    let secret = variable(&env, "AWS_SECRET_ACCESS_KEY");
    assert!(said(dir, up, true).contains("has a new S3 key"));
    assert!(is_served() && variable(&env, "AWS_SECRET_ACCESS_KEY") != secret);
    said(dir, "down", true);

    let _other = TcpListener::bind(addr).unwrap();
    assert!(said(dir, &format!("{up} --s3"), false).contains(&format!("{addr} is in use")));
    let without = said(dir, up, true);
    assert!(without.contains(&format!("{addr} is in use")) && !without.contains(&url), "{without}");
}
