//! Follows rotations of the certificate authority. The server gets a certificate of the new authority as soon
//! as there is one, and ends trust in the earlier one after the masters have done so.

use crate::control::{REQUEST_TIMEOUT, Server, callers_file, enrolment};
use crate::directory::credential::{self, CredentialCopy, CredentialText};
use crate::now;
use anyhow::{Context, anyhow, bail, ensure};
use chunkserver_core::server::LogThrottle;
use common::PublicKey;
use common::wire::access::{AccessReply, AccessRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common_net::{CredentialFile, Wait};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Interval between checks of the certificate while the masters report no change.
pub const CERT_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Data directories that take longer than this are left out.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);
/// Time until a change of certificates has taken effect everywhere: all masters trust a new authority, and
/// after a rotation all servers present new certificates. The masters check for changes once a second.
const PROPAGATION_DELAY: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 3000 });

/// When the masters report a change, saves the list of callers, and renews the server's certificate or gets
/// its first one. Runs until the server ends.
pub async fn keep_current(server: &Server) -> ! {
    let mut problem = LogThrottle::default();
    let mut saved = None;
    if server.credential.copy().is_some() {
        // Wait for the first access list, which comes with the first lease.
        server.access_changed.notified().await;
    }
    loop {
        let callers = server.callers.lock().clone();
        if let Some(callers) = callers.filter(|callers| saved.as_ref() != Some(callers)) {
            match callers_file::save(server, callers.clone()).await {
                Ok(()) => saved = Some(callers),
                Err(error) => tracing::warn!(%error, "cannot save the list of members"),
            }
        }
        let done = match server.credential.copy() {
            Some(copy) => renew(server, &copy).await.map(|()| CERT_CHECK_INTERVAL),
            None => enrolment::poll(server).await,
        };
        let pause = match done {
            Ok(pause) => {
                problem.reset();
                pause
            }
            Err(error) => {
                if problem.is_due(now()) {
                    let error = format!("{error:#}");
                    match server.credential.copy() {
                        Some(_) => tracing::warn!(%error, "cannot renew the certificate: trying again"),
                        None => tracing::error!(%error, "this chunkserver gets no certificate: trying again"),
                    }
                }
                RETRY_PAUSE
            }
        };
        // The result does not matter: either way, the masters are asked again.
        let _ = tokio::time::timeout(pause, server.access_changed.notified()).await;
    }
}

/// Gets a new certificate if the masters trust other authorities than before.
pub async fn renew(server: &Server, copy: &CredentialCopy) -> anyhow::Result<()> {
    let (der, trusted) = request_certificate(server).await?;
    let file = CredentialFile::parse(&copy.latest.text).map_err(anyhow::Error::msg)?;
    if file.authority == trusted {
        // A disk that was offline may have an old copy. A new one may have no store yet, and gets its copy
        // later.
        if let Err(error) = save(server, copy).await {
            tracing::debug!(%error, "the copies of the credential were not compared");
        }
        return Ok(());
    }
    let is_over = trusted.len() == 1;
    let earlier = file.authority.iter().filter(|key| !trusted.contains(key));
    let both: Vec<String> = trusted.iter().chain(earlier).cloned().collect();
    if is_over {
        replace(server, renewed(copy, &both, &der, is_over)?).await?;
    } else {
        // The masters may not accept certificates of the new authority yet, but clients may already have
        // some.
        let shown = copy.earlier.as_ref().unwrap_or(&copy.latest);
        server.credential.to_peers.set(with_authorities(shown, &both, None)?.credential);
    }
    tokio::time::sleep(PROPAGATION_DELAY).await;
    replace(server, renewed(copy, &trusted, &der, is_over)?).await?;
    if is_over {
        server.credential.end_trust();
    }
    tracing::info!(is_over, "this chunkserver has a certificate of the latest authority");
    Ok(())
}

/// A certificate for the server's key, and the authorities that the masters trust.
async fn request_certificate(server: &Server) -> anyhow::Result<(Vec<u8>, Vec<String>)> {
    let request = MasterRequest::Access(AccessRequest::Certify);
    let reply: MasterReply =
        server.masters.ask(&request, Wait::Short, Instant::now() + REQUEST_TIMEOUT).await?;
    match reply {
        MasterReply::Access(AccessReply::Certificate { der, authorities, .. }) => {
            Ok((der, authorities.iter().map(PublicKey::to_string).collect()))
        }
        MasterReply::Refused { code, about, .. } => bail!("{about}: {code}"),
        other => bail!("unexpected answer of the masters: {other:?}"),
    }
}

/// The credential with a new certificate and these trusted authorities. Until the rotation is over, it also
/// has the earlier certificate.
fn renewed(
    copy: &CredentialCopy,
    trusted: &[String],
    der: &[u8],
    is_over: bool,
) -> anyhow::Result<CredentialCopy> {
    let earlier = copy.earlier.as_ref().unwrap_or(&copy.latest);
    let earlier = if is_over { None } else { Some(with_authorities(earlier, trusted, None)?) };
    Ok(CredentialCopy {
        latest: with_authorities(&copy.latest, trusted, Some(der))?,
        earlier,
        modified_at: None,
    })
}

/// A copy of the credential file with these trusted authorities, and with the certificate `der` if given.
fn with_authorities(
    of: &CredentialText,
    trusted: &[String],
    der: Option<&[u8]>,
) -> anyhow::Result<CredentialText> {
    let file = CredentialFile::parse(&of.text).map_err(anyhow::Error::msg)?;
    let text = toml::to_string(&file.renewed(trusted.to_vec(), der)).context("encode the credential")?;
    CredentialText::parse(text).map_err(|why| anyhow!("the masters' certificate is unusable: {why}"))
}

/// Saves a credential, and then uses it.
pub async fn replace(server: &Server, copy: CredentialCopy) -> anyhow::Result<()> {
    save(server, &copy).await?;
    server.credential.set(copy);
    // The masters see the new certificate only on new connections.
    server.masters.reconnect();
    server.lease_conn.reconnect();
    Ok(())
}

/// Writes the credential to all data directories.
async fn save(server: &Server, copy: &CredentialCopy) -> anyhow::Result<()> {
    let copy = copy.clone();
    in_data_directories(server, move |dir| credential::save(dir, &copy)).await.context("save the credential")
}

/// Runs `work` in parallel in all data directories with a store, and returns the first result. One success is
/// enough, since another directory may be on a disk that hangs.
pub async fn in_data_directories<T: Send + 'static>(
    server: &Server,
    work: impl Fn(&Path) -> anyhow::Result<T> + Clone + Send + 'static,
) -> anyhow::Result<T> {
    let mut all = JoinSet::new();
    let cluster = server.masters.cluster();
    for dir in &server.dirs {
        let dir = dir.clone();
        let work = work.clone();
        let job = move |path: &Path| -> anyhow::Result<T> {
            // Without this file, the disk may not be mounted.
            ensure!(path.join("meta.toml").exists(), "{} has no store", path.display());
            crate::directory::ensure_of_cluster(path, cluster).with_context(|| path.display().to_string())?;
            work(path).with_context(|| path.display().to_string())
        };
        all.spawn(async move { dir.run(job).await });
    }
    let mut first = None;
    let mut last = anyhow!("no data directory answers");
    let until = tokio::time::Instant::now() + DISK_TIMEOUT;
    while let Ok(Some(done)) = tokio::time::timeout_at(until, all.join_next()).await {
        match done.map_err(anyhow::Error::from).flatten() {
            Ok(result) => first = first.or(Some(result)),
            Err(error) => last = error,
        }
    }
    first.ok_or(last)
}

#[cfg(test)]
mod tests {
    mod enrolment;

    use super::*;
    use common::{ClusterId, Principal, ServerId};
    use common_net::{Authority, public_key};

    #[test]
    fn clients_and_stores_see_the_earlier_certificate_until_the_rotation_is_over() {
        let old = Authority::new();
        let new = Authority::new();
        let cluster = ClusterId(0xaa);
        let who = Principal::Server(ServerId(1));
        let (file, key) = old.credential(cluster, &[], who);
        let text = CredentialText::parse(toml::to_string(&file).unwrap()).unwrap();
        let before = CredentialCopy { latest: text, earlier: None, modified_at: None };
        let names = |all: &[&Authority]| all.iter().map(|one| one.public().to_string()).collect::<Vec<_>>();
        let der = new.sign(cluster, who, &key);

        let during = renewed(&before, &names(&[&new, &old]), &der, false).unwrap();
        let parsed = |text: &CredentialText| CredentialFile::parse(&text.text).unwrap();
        let latest = parsed(&during.latest);
        let earlier = parsed(during.earlier.as_ref().unwrap());
        assert_eq!(earlier.certificate, file.certificate);
        assert_ne!(latest.certificate, file.certificate);
        assert_eq!(latest.authority, names(&[&new, &old]));
        assert_eq!(earlier.authority, latest.authority);
        assert_eq!(during.latest.credential.key(), Some(key));

        let after = renewed(&during, &names(&[&new]), &der, true).unwrap();
        assert!(after.earlier.is_none());
        assert_eq!(parsed(&after.latest).authority, names(&[&new]));
        assert_eq!(parsed(&after.latest).certificate, latest.certificate);

        // A certificate for another key is refused, and the server keeps what it has.
        let other = new.sign(cluster, who, &public_key(&common_net::new_key().0).unwrap());
        assert!(renewed(&before, &names(&[&new]), &other, true).is_err());
    }
}
