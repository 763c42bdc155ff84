//! Makes this host a member of a cluster by a join token.

use crate::{
    Credential, CredentialFile, Introduction, Masters, NetError, Token, Unanswered, Wait, new_key,
    write_for_owner_of_directory, write_private,
};
use common::wire::Caller;
use common::wire::access::{AccessReply, AccessRequest, Applicant, Role};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{Code, Principal, PublicKey, Refusal, Secret};
use futures::future::{BoxFuture, join_all};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum time until the masters answer: long enough for several elections.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for fetching the addresses of all masters. A member can start without them.
const ADDRS_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for asking one master whether it accepts a certificate.
const CERTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// For how long, and at what interval, `certificate_status` retries while no master gives a definite answer.
const RETRY_PERIOD: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Whether the masters accept a member's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateStatus {
    Accepted,
    /// No master has given a definite answer.
    Unknown,
    /// The masters refuse the certificate: the member was removed, or the authority of the certificate is not
    /// trusted any more.
    Refused(Refusal),
}

/// Asks all of these masters whether they accept a certificate. One of them may be a server of another
/// cluster by now, so a refusal counts only if no other master accepts it.
pub fn certificate_status<'a>(
    credential: &'a Arc<Credential>,
    masters: &'a [String],
) -> BoxFuture<'a, CertificateStatus> {
    Box::pin(poll_status(credential, masters))
}

async fn poll_status(credential: &Arc<Credential>, addrs: &[String]) -> CertificateStatus {
    let Some(who) = credential.principal() else { return CertificateStatus::Unknown };
    let cluster = credential.cluster();
    let credentials = Some(credential.clone()).into();
    let who = Introduction { caller: caller(who), cluster, credentials, snapshot: Arc::default() };
    let masters = Masters::new_as(who, vec![]);
    let ask = async |addr: &String| {
        let conn = masters.dial(addr).await?;
        let request = MasterRequest::Access(AccessRequest::Certify);
        Ok(conn.call::<_, MasterReply>(&request, 0, vec![], CERTIFY_TIMEOUT).await?.0)
    };
    let judge = |answer| match answer {
        Ok(MasterReply::Access(AccessReply::Certificate { .. })) => CertificateStatus::Accepted,
        Ok(MasterReply::Refused { code: code @ Code::CredentialRemoved, about, .. }) => {
            CertificateStatus::Refused(Refusal { code, about })
        }
        Err(NetError::Refused { refusal, .. })
            if matches!(refusal.code, Code::CredentialRemoved | Code::WrongCluster) =>
        {
            CertificateStatus::Refused(refusal)
        }
        _ => CertificateStatus::Unknown,
    };
    let rank = |answer: &CertificateStatus| match answer {
        CertificateStatus::Accepted => 0,
        CertificateStatus::Refused(_) => 1,
        CertificateStatus::Unknown => 2,
    };
    let end = Instant::now() + RETRY_PERIOD;
    loop {
        let answers = join_all(addrs.iter().map(ask)).await.into_iter().map(judge);
        match answers.min_by_key(rank) {
            // The masters may be electing a leader.
            Some(CertificateStatus::Unknown) if Instant::now() < end => tokio::time::sleep(RETRY_DELAY).await,
            found => return found.unwrap_or(CertificateStatus::Unknown),
        }
    }
}

fn caller(who: Principal) -> Caller {
    match who {
        Principal::Master(id) => Caller::Master(id),
        Principal::Server(_) => Caller::Server,
        Principal::Client(_) => Caller::Client,
    }
}

/// Why a host did not become a member.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The credential file cannot be used. The text names the file.
    #[error("{0}")]
    File(String),
    /// The masters refuse to admit the host.
    #[error("the masters do not admit this host: {}", refusal_text(.0))]
    Refused(Refusal),
    /// The master's certificate is not of the cluster and authority that the token names.
    #[error(
        "the token is outdated, because all certificates were replaced since, or another cluster has the address {addr} \
         now: `cairn admin token` makes another token"
    )]
    Outdated {
        /// The address in the token.
        addr: String,
    },
    /// No master answers.
    #[error("cannot join by the master at {addr}")]
    Unanswered {
        /// The address in the token.
        addr: String,
        source: Unanswered,
    },
}

/// The general text of `NoRight` speaks of a credential file, which this host does not have yet.
fn refusal_text(refusal: &Refusal) -> String {
    if refusal.about.is_empty() { refusal.to_string() } else { refusal.about.clone() }
}

/// Requests a certificate and writes the credential file at `path`, unless the file already has a certificate
/// of this cluster. The key is saved before the request, so a retry yields the same member, even with another
/// token.
///
/// # Errors
/// The host was not admitted, or the answer was lost.
pub fn join<'a>(token: &'a Token, role: Role, path: &'a Path) -> BoxFuture<'a, Result<Principal, JoinError>> {
    Box::pin(obtain_certificate(token, role, path))
}

async fn obtain_certificate(token: &Token, role: Role, path: &Path) -> Result<Principal, JoinError> {
    let fail = |error: String| JoinError::File(format!("{}: {error}", path.display()));
    let secret = match read(path, token).map_err(fail)? {
        SavedCredential::Member(who) => return Ok(who),
        SavedCredential::Key(secret) => secret,
        SavedCredential::Nothing => {
            let (secret, _) = new_key();
            let begun = CredentialFile {
                certificate: None,
                ..credential_file(token, &[token.authority], &[], &secret)
            };
            write(path, &begun).map_err(fail)?;
            secret
        }
    };
    let key = crate::public_key(&secret).map_err(fail)?;
    let applicant = Applicant { key, role, name: crate::host_name() };
    let request = AccessRequest::Join { secret: token.secret.clone(), applicant };
    let stranger = Credential::stranger(token.cluster, token.authority);
    let reply = ask(token, Caller::Client, stranger, &MasterRequest::Access(request), JOIN_TIMEOUT).await;
    let (who, der, authorities) = match reply {
        Ok(MasterReply::Access(AccessReply::Certificate { who, der, authorities })) => {
            (who, der, authorities)
        }
        Ok(MasterReply::Refused { code, about, .. }) => {
            return Err(JoinError::Refused(Refusal { code, about }));
        }
        Ok(other) => {
            return Err(fail(format!("unexpected answer of the master at {}: {other:?}", token.addr)));
        }
        Err(Unanswered::Refused(refusal)) if refusal.code == Code::WrongCluster => {
            return Err(JoinError::Outdated { addr: token.addr.clone() });
        }
        Err(source) => return Err(JoinError::Unanswered { addr: token.addr.clone(), source }),
    };

    let mut joined = credential_file(token, &authorities, &der, &secret);
    let credential = Credential::of(&joined).map_err(fail)?.ok_or_else(|| fail("no certificate".into()))?;
    write(path, &joined).map_err(fail)?;
    // Save the addresses of all masters. With only the token's address, the member could not start while that
    // master is down.
    if let Ok(MasterReply::Status(status)) =
        ask(token, caller(who), credential, &MasterRequest::Status, ADDRS_TIMEOUT).await
        && !status.masters.is_empty()
    {
        joined.masters = status.masters.into_iter().map(|(_, addr, _)| addr).collect();
        write(path, &joined).map_err(fail)?;
    }
    Ok(who)
}

async fn ask(
    token: &Token,
    caller: Caller,
    credential: Arc<Credential>,
    request: &MasterRequest,
    limit: Duration,
) -> Result<MasterReply, Unanswered> {
    let credentials = Some(credential).into();
    let who = Introduction { caller, cluster: token.cluster, credentials, snapshot: Arc::default() };
    let masters = Masters::new_as(who, vec![token.addr.clone()]);
    masters.ask(request, Wait::Short, Instant::now() + limit).await
}

fn credential_file(
    token: &Token,
    authorities: &[PublicKey],
    certificate: &[u8],
    key: &Secret,
) -> CredentialFile {
    CredentialFile::of_member(token.cluster, std::slice::from_ref(&token.addr), authorities, certificate, key)
}

fn write(path: &Path, file: &CredentialFile) -> Result<(), String> {
    let text = toml::to_string(file).map_err(|error| error.to_string())?;
    // `root` may run the command for a server of another user. Other users cannot change a file's owner, and
    // keep the file.
    let written = match write_for_owner_of_directory(path, text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => write_private(path, text.as_bytes()),
        written => written,
    };
    written.map_err(|error| format!("write: {error}"))
}

/// What a credential file contains before a host joins.
enum SavedCredential {
    Nothing,
    /// The key of an earlier attempt.
    Key(Secret),
    Member(Principal),
}

fn read(path: &Path, token: &Token) -> Result<SavedCredential, String> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SavedCredential::Nothing),
        Err(error) => return Err(format!("read: {error}")),
    };
    let file = CredentialFile::parse(&text)?;
    let is_same = file.cluster == token.cluster.to_string();
    match file.begun_key() {
        Some(key) if is_same => return Ok(SavedCredential::Key(key)),
        Some(_) => return Ok(SavedCredential::Nothing),
        None => {}
    }
    if !is_same {
        return Err(format!("belongs to cluster {}, but the token to {}", file.cluster, token.cluster));
    }
    let credential = Credential::of(&file)?;
    let who = credential.and_then(|credential| credential.principal());
    who.map(SavedCredential::Member).ok_or_else(|| "is of an open cluster, which needs no token".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::masters::statuses::tests::status;
    use crate::{Authority, Credentials, Frame, Handler, Reply, ReplyFuture, serve_as};
    use common::{ClusterId, Code, PeerIdentity, ServerId};
    use std::os::unix::fs::MetadataExt;
    use std::sync::Mutex;

    const CLUSTER: ClusterId = ClusterId(0xaa);
    const SERVER: Principal = Principal::Server(ServerId(2));

    /// A master that gives the next of these answers to each request to join, and a certificate after that.
    struct Master {
        authority: Authority,
        answers: Mutex<Vec<Code>>,
        applicants: Mutex<Vec<(Secret, Applicant)>>,
    }

    impl Handler for Master {
        type State = PeerIdentity;

        fn connected(&self, caller: &PeerIdentity) -> PeerIdentity {
            *caller
        }

        fn handle(&self, caller: &mut PeerIdentity, frame: Frame) -> ReplyFuture {
            let reply = match (&caller, common::wire::decode(&frame.body).unwrap()) {
                (
                    PeerIdentity::Stranger,
                    MasterRequest::Access(AccessRequest::Join { secret, applicant }),
                ) => {
                    let key = applicant.key;
                    self.applicants.lock().unwrap().push((secret, applicant));
                    match self.answers.lock().unwrap().pop() {
                        Some(code) => MasterReply::refused(code, "the token is too old"),
                        None => MasterReply::Access(AccessReply::Certificate {
                            who: SERVER,
                            der: self.authority.sign(CLUSTER, SERVER, &key),
                            authorities: vec![self.authority.public()],
                        }),
                    }
                }
                (PeerIdentity::Member { who: SERVER, .. }, MasterRequest::Status) => {
                    let masters = [1, 2, 3].map(|id| (id, format!("10.0.0.{id}:7000"), true)).to_vec();
                    MasterReply::Status(status(masters))
                }
                _ => MasterReply::refused(Code::NoRight, ""),
            };
            Box::pin(async { Reply::new(reply, vec![]) })
        }
    }

    #[tokio::test]
    async fn a_host_keeps_its_key_until_it_has_joined() {
        let authority = Authority::new();
        let (file, _) = authority.credential(CLUSTER, &[], Principal::Master(1));
        let public = authority.public();
        let master = Arc::new(Master { authority, answers: Mutex::default(), applicants: Mutex::default() });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let credentials = Credentials::from(Credential::of(&file).unwrap());
        tokio::spawn(serve_as(listener, CLUSTER, credentials, master.clone()));

        let dir = tempfile::tempdir().unwrap();
        // Only root can give a directory away.
        let is_root = std::os::unix::fs::chown(dir.path(), Some(7), Some(8)).is_ok();
        let path = dir.path().join("credential.toml");
        let saved = || CredentialFile::parse(&std::fs::read_to_string(&path).unwrap()).unwrap();
        let role = || Role::Server { stores: vec![7] };
        let token = Token::new(addr.clone(), CLUSTER, public);

        master.answers.lock().unwrap().push(Code::NoRight);
        let refused = join(&token, role(), &path).await.unwrap_err();
        assert_eq!(refused.to_string(), "the masters do not admit this host: the token is too old");
        assert!(Credential::of(&saved()).unwrap_err().contains("--join"));

        master.answers.lock().unwrap().push(Code::Unavailable);
        let another = Token::new(addr, CLUSTER, public);
        assert_eq!(join(&another, role(), &path).await.unwrap(), SERVER);
        let credential = Credential::of(&saved()).unwrap().unwrap();
        assert_eq!(credential.principal(), Some(SERVER));
        assert_eq!(saved().masters, ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"]);
        let owner = path.metadata().map(|file| (file.uid(), file.gid())).unwrap();
        assert!(!is_root || owner == (7, 8), "the server cannot read its file: {owner:?}");
        let applicants = std::mem::take(&mut *master.applicants.lock().unwrap());
        assert_eq!(applicants.len(), 3);
        assert!(applicants.iter().all(|(_, applicant)| Some(applicant.key) == credential.key()));
        assert!(applicants[0].0 == token.secret && applicants[1].0 == another.secret);
        assert_eq!(applicants[0].1.role, role());

        // It is a member now: nobody is asked, and the token of another cluster changes nothing.
        assert_eq!(join(&token, role(), &path).await.unwrap(), SERVER);
        let other = Token { cluster: ClusterId(0xab), ..token.clone() };
        let error = join(&other, role(), &path).await.unwrap_err();
        assert!(
            error
                .to_string()
                .ends_with("belongs to cluster 00000000000000aa, but the token to 00000000000000ab")
        );
        assert!(master.applicants.lock().unwrap().is_empty());
        assert!(saved().certificate.is_some());

        let elsewhere = dir.path().join("other.toml");
        let wrong = Token { authority: new_key().1, ..token };
        let error = join(&wrong, role(), &elsewhere).await.unwrap_err();
        assert!(error.to_string().starts_with("the token is outdated"), "{error}");
        assert!(
            master.applicants.lock().unwrap().is_empty(),
            "the secret went to a master of another authority"
        );
    }
}
