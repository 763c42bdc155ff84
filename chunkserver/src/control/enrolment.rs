//! Gets the first certificate of a chunkserver that was started in an open cluster. The masters give it one
//! when the cluster becomes permissive. Chunkservers that come later need a join token.

use crate::control::certificate::{CERT_CHECK_INTERVAL, in_data_directories, replace};
use crate::control::{REQUEST_TIMEOUT, Server, fetch_rules};
use crate::directory::credential::{self, CredentialCopy, CredentialText, PENDING_KEY_FILE};
use crate::directory::write_atomically;
use anyhow::{Context, anyhow, bail};
use common::wire::access::{AccessReply, AccessRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{Code, Feature, PublicKey};
use common_net::{CredentialFile, Credentials, Wait, new_key, public_key};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often to ask whether the masters can send access lists. They can when all of them have been upgraded.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Requests a certificate if the cluster is permissive. Otherwise checks whether the masters support access
/// lists, which announce that mode. Returns the time until the next check.
pub async fn poll(server: &Server) -> anyhow::Result<Duration> {
    if server.credential.is_permissive() {
        enroll(server).await?;
    } else if !server.has_access_lists.load(Ordering::Relaxed) {
        // Use a separate connection: any master may answer a status request, and must not then be taken for
        // the leader.
        let cluster = server.masters.cluster();
        let addrs = server.masters.addresses();
        let masters = credential::masters(cluster, Credentials::default(), addrs);
        // A timeout needs no log message here, since the stores log that no master answers.
        if !fetch_rules(&masters, Instant::now() + REQUEST_TIMEOUT)
            .await
            .is_some_and(|rules| rules.has(Feature::Certificates))
        {
            return Ok(POLL_INTERVAL);
        }
        server.has_access_lists.store(true, Ordering::Relaxed);
    }
    Ok(CERT_CHECK_INTERVAL)
}

/// Repeats a certificate request that an earlier process did not complete. The masters may have issued the
/// certificate already, and then refuse stores that do not present it.
pub async fn resume_pending(server: &Server) {
    if let Err(error) = enroll(server).await {
        let error = format!("{error:#}");
        tracing::warn!(%error, "cannot get the certificate that this chunkserver has requested before");
    }
}

async fn enroll(server: &Server) -> anyhow::Result<()> {
    let begun = read_pending_key(server).await.unwrap_or_else(|| {
        let cluster = server.masters.cluster();
        let (secret, _) = new_key();
        let file = CredentialFile::of_member(cluster, &server.config.masters, &[], &[], &secret);
        CredentialFile { certificate: None, ..file }
    });
    let secret = begun.begun_key().context("the key is damaged")?;
    let key = public_key(&secret).map_err(anyhow::Error::msg)?;
    let text = toml::to_string(&begun).context("encode the key")?;
    in_data_directories(server, move |dir| write_atomically(dir, PENDING_KEY_FILE, &text)).await?;

    let request = AccessRequest::Enroll { server_uuid: server.uuid, key, name: common_net::host_name() };
    let request = MasterRequest::Access(request);
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let reply: MasterReply = server.masters.ask(&request, Wait::Short, deadline).await?;
    let (der, authorities) = match reply {
        MasterReply::Access(AccessReply::Certificate { der, authorities, .. }) => (der, authorities),
        MasterReply::Refused { code: Code::Exists, about, .. } => bail!(
            "another process has taken the certificate of this chunkserver ({about}). Find out which, remove it with \
             `cairn admin certs revoke`, and let this chunkserver join with a token (docs/security.md)"
        ),
        MasterReply::Refused { code, about, .. } => bail!("{about}: {code}"),
        other => bail!("unexpected answer of the masters: {other:?}"),
    };
    let authorities = authorities.iter().map(PublicKey::to_string).collect();
    let file = CredentialFile {
        cluster: server.masters.cluster().to_string(),
        ..begun.renewed(authorities, Some(&der))
    };
    let text = toml::to_string(&file).context("encode the credential")?;
    let latest =
        CredentialText::parse(text).map_err(|why| anyhow!("the masters' certificate is unusable: {why}"))?;
    let who = latest.credential.principal();
    replace(server, CredentialCopy { latest, earlier: None, modified_at: None }).await?;
    tracing::info!(?who, "this chunkserver has a certificate");
    // A file that cannot be deleted does no harm: the server uses the credential file from now on.
    let _ = in_data_directories(server, |dir| Ok(std::fs::remove_file(dir.join(PENDING_KEY_FILE))?)).await;
    Ok(())
}

/// The file with the key for which a certificate was requested before.
async fn read_pending_key(server: &Server) -> Option<CredentialFile> {
    let read = |dir: &Path| {
        let text = std::fs::read_to_string(dir.join(PENDING_KEY_FILE))?;
        CredentialFile::parse(&text).map_err(anyhow::Error::msg)
    };
    in_data_directories(server, read).await.ok()
}
