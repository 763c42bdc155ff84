//! `--join`: makes this host a member of an existing cluster.

use crate::admin::masters::administrator_name;
use crate::args::Up;
use crate::servers::{host, spec};
use crate::support::find_cluster::read_client_file;
use crate::support::output::{eprint_line, print_line};
use anyhow::{Context, anyhow, bail};
use chunkserver::credential::REJOIN_FILE;
use client::{Client, ClientFile, Config};
use common::wire::access::{Rights, Role};
use common::{Code, FileId, Principal, Secret};
use common_net::{CertificateStatus, Credential, JoinError, Token, certificate_status, join};
use master::credential::CREDENTIAL_FILE;
use ops::cluster::{AdmittedServers, CLIENT_FILE, JoiningHost};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Joins with one chunkserver, and with a master if the cluster has fewer than three. Then starts the same
/// command without the token. Returns only after an error.
pub fn join_host(args: &Up, given: &str) -> anyhow::Result<!> {
    let file = args.dir.join(CLIENT_FILE);
    if file.exists() {
        let own = read_client_file(&file)?;
        check_cluster(&args.dir, &own.cluster, given)?;
        if !own.authority.is_empty() {
            let mut token = None;
            rejoin_chunkservers(&args.dir, given, &mut token)?;
            // An administrator's certificate shows that this host once had a master.
            let has_master = ops::cluster::names(&args.dir)?.iter().any(|name| name.starts_with('m'));
            if own.certificate.is_some()
                && !has_master
                && let Err(error) = rejoin_master(args, given, token)
            {
                eprint_line(format_args!(
                    "cairn: this host has no master any more, and gets none: {error:#}"
                ));
            }
        }
        return continue_without_token();
    }
    let token = read_token(given)?;
    let bind = args.bind.or_else(|| own_address(&token.addr));
    let spec = spec::of_joining_host(
        args,
        bind.context("--bind: name the address by which others reach this machine")?,
    )?;
    spec.check()?;
    spec.ports.check(spec.bind)?;
    let joining = JoiningHost::begin(&args.dir, token.cluster)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    match runtime.block_on(request_certificates(&token, &joining)) {
        Ok(admitted) => {
            let own = admitted.master.as_ref().map(|(id, _)| *id);
            runtime.block_on(refuse_lost_master(&admitted.chunkserver.1, spec.bind, own))?;
            joining.finish(&spec, &admitted, &std::env::current_exe()?)?;
        }
        Err(error) => {
            // If the host was refused before it got any certificate, there is nothing to resume, so clean up.
            if matches!(error.downcast_ref(), Some(JoinError::Refused(_))) && !joining.has_certificate() {
                joining.undo();
            }
            return Err(error);
        }
    }
    continue_without_token()
}

/// Refuses a host whose former master is still a Raft member, as after a reinstallation. Otherwise the join
/// would seem to succeed, but leave the cluster one master short. Issued certificates are kept for the next
/// attempt.
async fn refuse_lost_master(credential: &ClientFile, host: IpAddr, own: Option<u64>) -> anyhow::Result<()> {
    host::lost_master_advice(credential, host, own).await.map_or(Ok(()), |advice| Err(anyhow!(advice)))
}

/// Rejoins each chunkserver of this host whose credential is missing or refused, as after its removal or a
/// missed rotation.
fn rejoin_chunkservers(dir: &Path, given: &str, token: &mut Option<Token>) -> anyhow::Result<()> {
    for name in ops::cluster::names(dir)?.iter().filter(|name| name.starts_with("cs")) {
        let path = dir.join(name).join("config.toml");
        let config = chunkserver::config::Config::read(&path).map_err(anyhow::Error::msg)?;
        let former = current_membership(&config, given)?;
        if let Some((_, CertificateStatus::Accepted | CertificateStatus::Unknown)) = former {
            continue;
        }
        // Cache the token, because standard input can be read only once.
        let token = match token {
            Some(token) => token,
            None => token.insert(read_token(given)?),
        };
        let former = former.map(|(who, _)| who);
        let Err(error) = join_chunkserver(&config, token, former) else { continue };
        if former.is_some() {
            // Not fatal: the other servers of this host can still run.
            eprint_line(format_args!("cairn: {name}: {error:#}"));
            continue;
        }
        // The failed join left a credential file with a key but no certificate, which would keep the
        // chunkserver, and so this host, from starting.
        let _ = std::fs::remove_file(config.data[0].join(CREDENTIAL_FILE));
        return Err(error).with_context(|| {
            format!(
                "{name} has no {CREDENTIAL_FILE}, and cannot join again. If the masters are on this host, start them by \
                 `cairn up` without --join, repeat `cairn chunkserver --config {} --init --join TOKEN`, and start \
                 the host again",
                ops::shell::shell_quote(path)
            )
        });
    }
    Ok(())
}

/// Gives this host a master in place of one that was removed, and whose directory was deleted.
fn rejoin_master(args: &Up, given: &str, token: Option<Token>) -> anyhow::Result<()> {
    let token = token.map_or_else(|| read_token(given), Ok)?;
    let bind = args.bind.or_else(|| Some(host::chunkserver_config(&args.dir)?.bind));
    let spec = spec::of_joining_host(args, bind.context("--bind: name the address of this machine")?)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if let Some(credential) = host::chunkserver_credential(&args.dir) {
        runtime.block_on(refuse_lost_master(&credential, spec.bind, None))?;
    }
    ops::cluster::add_master(&args.dir, &spec, &std::env::current_exe()?, |file| {
        match join_as(&token, Role::Master { id: None }, file)? {
            Principal::Master(id) => Ok((id, read_client_file(file)?)),
            other => bail!("the masters have admitted {other} in place of a master"),
        }
    })
}

/// Rejects a token for another cluster. Ignores a malformed token, since an existing member needs none.
fn check_cluster(dir: &Path, cluster: &str, given: &str) -> anyhow::Result<()> {
    match given.parse::<Token>() {
        Ok(token) if !cluster.is_empty() && token.cluster.to_string() != cluster => bail!(
            "{} belongs to cluster {cluster}, but the token to {}: name another directory",
            dir.display(),
            token.cluster
        ),
        _ => Ok(()),
    }
}

/// The token on the command line, or with `-` on standard input.
fn read_token(given: &str) -> anyhow::Result<Token> {
    let mut line = String::new();
    let text = match given {
        "-" => {
            std::io::stdin().read_line(&mut line).context("read the token from standard input")?;
            &line
        }
        given => given,
    };
    text.parse().map_err(anyhow::Error::msg)
}

/// The address by which this host reaches a master. No packet is sent.
fn own_address(master: &str) -> Option<IpAddr> {
    let any: [IpAddr; 2] = [[0; 4].into(), [0; 16].into()];
    let address = |any| {
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(master).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    any.into_iter().find_map(address)
}

/// Creates the directory of a master that joins.
pub fn join_master(config: &master::config::Config, given: &str) -> anyhow::Result<()> {
    let file = config.dir.join(CREDENTIAL_FILE);
    if let Some(own) = read_client_file(&file).ok().filter(|own| own.certificate.is_some()) {
        check_cluster(&config.dir, &own.cluster, given)?;
        refuse_removed_master(config, &own)?;
        // An earlier attempt may have been interrupted after the masters had admitted this master.
        return master::init(&with_identity(config, &own)?);
    }
    if !config.initial.is_empty() {
        bail!("initial: leave it out of the configuration of a master that joins a cluster");
    }
    let token = read_token(given)?;
    if !config.cluster.is_empty() && config.cluster_id() != token.cluster {
        bail!("cluster: the configuration names {}, but the token is for {}", config.cluster, token.cluster);
    }
    master::prepare(config)?;
    join_as(&token, Role::Master { id: Some(config.id).filter(|id| *id > 0) }, &file)?;
    master::init(&with_identity(config, &read_client_file(&file)?)?)
}

/// Refuses the directory of a master that was removed: it cannot return under its id.
fn refuse_removed_master(config: &master::config::Config, own: &ClientFile) -> anyhow::Result<()> {
    let Some(credential) = Credential::of(own).map_err(anyhow::Error::msg)? else { return Ok(()) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    match (runtime.block_on(certificate_status(&credential, &own.masters)), credential.principal()) {
        (CertificateStatus::Refused(refusal), Some(who)) if refusal.code == Code::CredentialRemoved => bail!(
            "{} is the directory of {who}, which was removed from the cluster. Delete the content of this directory, or \
             name another one in the configuration, and repeat the command",
            config.dir.display()
        ),
        _ => Ok(()),
    }
}

/// The configuration of a master with the id and cluster of its credential.
fn with_identity(
    config: &master::config::Config,
    own: &ClientFile,
) -> anyhow::Result<master::config::Config> {
    let who =
        Config::of_file(own).map_err(anyhow::Error::msg)?.credentials.get().and_then(|own| own.principal());
    match who {
        Some(Principal::Master(id)) => {
            Ok(master::config::Config { id, cluster: own.cluster.clone(), ..config.clone() })
        }
        _ => bail!("{} is no master's", config.dir.join(CREDENTIAL_FILE).display()),
    }
}

/// Gives a chunkserver its credential, unless the masters accept the one that it has.
pub fn ensure_chunkserver_joined(config: &chunkserver::config::Config, given: &str) -> anyhow::Result<()> {
    let former = current_membership(config, given)?;
    match &former {
        Some((who, CertificateStatus::Accepted)) => {
            print_line(format_args!("this chunkserver is a member of the cluster already: {who}"));
            Ok(())
        }
        Some((who, CertificateStatus::Unknown)) => {
            eprint_line(format_args!(
                "cairn: this chunkserver has the certificate of {who}. No master answers, so it is unknown whether it is \
                 still valid"
            ));
            Ok(())
        }
        _ => join_chunkserver(config, &read_token(given)?, former.map(|(who, _)| who)),
    }
}

/// The member whose credential is in the data directories of a chunkserver, and whether the masters accept
/// it.
fn current_membership(
    config: &chunkserver::config::Config,
    given: &str,
) -> anyhow::Result<Option<(Principal, CertificateStatus)>> {
    let mut files: Vec<ClientFile> = vec![];
    for dir in &config.data {
        let Ok(own) = read_client_file(&dir.join(CREDENTIAL_FILE)) else { continue };
        // Skip duplicates: usually all data directories have the same certificate.
        if own.certificate.is_some() && files.iter().all(|file| file.certificate != own.certificate) {
            check_cluster(dir, &own.cluster, given)?;
            files.push(own);
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut found = None;
    for file in files {
        let Some(own) = Credential::of(&file).map_err(anyhow::Error::msg)? else { continue };
        let Some(who) = own.principal() else { continue };
        let masters: BTreeSet<_> = config.masters.iter().chain(&file.masters).cloned().collect();
        let masters: Vec<_> = masters.into_iter().collect();
        match (runtime.block_on(certificate_status(&own, &masters)), &found) {
            (CertificateStatus::Accepted, _) => return Ok(Some((who, CertificateStatus::Accepted))),
            (CertificateStatus::Refused(_), Some(_)) => {}
            (standing, _) => found = Some((who, standing)),
        }
    }
    Ok(found)
}

/// Gives a chunkserver a new credential. Its `former` credential is kept until the new one is issued.
fn join_chunkserver(
    config: &chunkserver::config::Config,
    token: &Token,
    former: Option<Principal>,
) -> anyhow::Result<()> {
    let mut stores = vec![];
    let given = token.to_string();
    for dir in &config.data {
        if !dir.is_dir() {
            bail!(
                "{} does not exist; make it first (this protects against an unmounted disk)",
                dir.display()
            );
        }
        if let Ok(own) = read_client_file(&dir.join(CREDENTIAL_FILE))
            && own.certificate.is_some()
        {
            check_cluster(dir, &own.cluster, &given)?;
        }
        if let Ok(meta) = chunkserver::dir::read_meta(dir) {
            check_cluster(dir, &meta.cluster, &given)?;
            stores.push(
                u128::from_str_radix(&meta.uuid, 16).with_context(|| format!("{}: uuid", dir.display()))?,
            );
        }
    }
    let first = &config.data[0];
    let role = Role::Server { stores };
    let file = first.join(CREDENTIAL_FILE);
    let Some(former) = former else { return join_as(token, role, &file).map(|_| ()) };
    let new = first.join(REJOIN_FILE);
    let who = join_as(token, role, &new).with_context(|| {
        format!("the masters refuse the certificate of {former}, and it cannot join again")
    })?;
    // Remove the old credential from the other directories. The chunkserver copies the new one there.
    for dir in &config.data[1..] {
        match std::fs::remove_file(dir.join(CREDENTIAL_FILE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("remove {}", dir.join(CREDENTIAL_FILE).display()));
            }
            _ => {}
        }
    }
    std::fs::rename(&new, &file)
        .and_then(|()| std::fs::File::open(first)?.sync_all())
        .with_context(|| format!("replace {}", file.display()))?;
    print_line(format_args!("the masters refuse the certificate of {former}: this chunkserver is {who} now"));
    Ok(())
}

/// Requests a certificate. If the masters refuse the host, no file is left.
fn join_as(token: &Token, role: Role, file: &Path) -> anyhow::Result<Principal> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let joined = runtime.block_on(join(token, role, file));
    if let Err(JoinError::Refused(_)) = &joined {
        let _ = std::fs::remove_file(file);
    }
    Ok(joined?)
}

async fn request_certificates(token: &Token, joining: &JoiningHost) -> anyhow::Result<AdmittedServers> {
    let master = joining.temp_path("master");
    let chunkserver = joining.temp_path("chunkserver");
    let master = match join(token, Role::Master { id: None }, &master).await {
        Ok(Principal::Master(id)) => Some((id, read_client_file(&master)?)),
        // The cluster has enough masters, or the token admits only chunkservers. An invalid token fails the
        // next request, too.
        Err(JoinError::Refused(refusal)) if refusal.code == Code::NoRight => None,
        Ok(other) => bail!("the masters have admitted {other} in place of a master"),
        Err(error) => return Err(error.into()),
    };
    let chunkserver = match join(token, Role::Server { stores: vec![] }, &chunkserver).await? {
        Principal::Server(id) => (id, read_client_file(&chunkserver)?),
        other => bail!("the masters have admitted {other} in place of a chunkserver"),
    };
    let client = match &master {
        Some((id, credential)) => create_administrator(*id, credential, joining).await?,
        // A chunkserver's certificate grants no file access, so leave it out of the client file.
        None => ClientFile { certificate: None, key: None, ..chunkserver.1.clone() },
    };
    Ok(AdmittedServers { master, chunkserver, client })
}

/// Creates an administrator's credential for this host, authorized by its master's certificate.
async fn create_administrator(
    id: u64,
    master: &ClientFile,
    joining: &JoiningHost,
) -> anyhow::Result<ClientFile> {
    let path = joining.temp_path("administrator.key");
    let key = match std::fs::read(&path) {
        Ok(key) => Secret(key),
        Err(_) => {
            let (key, _) = common_net::new_key();
            common_net::write_private(&path, &key.0).with_context(|| format!("write {}", path.display()))?;
            key
        }
    };
    let client = Client::new(Config::of_file(master).map_err(anyhow::Error::msg)?)?;
    let rights = Rights { root: FileId::ROOT, write: true, admin: true };
    let role = Role::Client { rights, ms: None };
    let (_, file) = client.admin().admit_with_key(&administrator_name(id), role, &key).await?;
    client.close().await;
    Ok(file)
}

/// Re-executes this command without the join token, since all local users can see command lines.
pub fn continue_without_token() -> anyhow::Result<!> {
    let args = without_token(std::env::args_os().skip(1));
    let error = Command::new(std::env::current_exe()?).args(args).exec();
    Err(anyhow!(error).context("start this command without the token"))
}

fn without_token(args: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut is_token = false;
    let is_kept = |word: &OsString| {
        let is_option = !is_token && word == "--join";
        let is_dropped = is_token || is_option || word.as_encoded_bytes().starts_with(b"--join=");
        is_token = is_option;
        !is_dropped
    };
    args.filter(is_kept).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_token_is_left_out() {
        let words = |text: &str| text.split(' ').map(OsString::from).collect::<Vec<_>>();
        for given in [
            "up --join secret --bind 10.0.0.2",
            "up --join=secret --bind 10.0.0.2",
            "up --bind 10.0.0.2 --join -",
            "up --join --join --bind 10.0.0.2",
        ] {
            assert_eq!(without_token(words(given).into_iter()), words("up --bind 10.0.0.2"), "{given}");
        }
    }
}
