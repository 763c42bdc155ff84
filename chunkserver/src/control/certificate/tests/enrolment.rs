//! How a chunkserver gets its first certificate, and new ones during a rotation. The masters are a
//! simulation.

use crate::config::Config;
use crate::control::Server;
use crate::control::certificate;
use crate::control::enrolment;
use crate::directory::credential::{self, EARLIER_FILE, FILE, PENDING_KEY_FILE};
use crate::io::dir_threads::DirThreads;
use common::wire::access::{AccessReply, AccessRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{ClusterId, Code, PeerIdentity, Principal, PublicKey, ServerId};
use common_net::{
    Authority, Credential, CredentialFile, Credentials, Frame, Handler, Reply, ReplyFuture, serve_as,
};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;

const CLUSTER: ClusterId = ClusterId(0xaa);
const SERVER: Principal = Principal::Server(ServerId(2));

/// A master that trusts these authorities, the latest first.
#[derive(Default)]
struct Master {
    authorities: Mutex<Vec<Arc<Authority>>>,
    /// The codes with which it refuses the next requests.
    refusals: Mutex<Vec<Code>>,
    /// The keys for which chunkservers without a certificate requested one.
    enrolled: Mutex<Vec<PublicKey>>,
}

impl Master {
    fn trusts(&self, authorities: &[&Arc<Authority>]) {
        *self.authorities.lock() = authorities.iter().map(|authority| Arc::clone(authority)).collect();
    }
}

impl Handler for Master {
    type State = PeerIdentity;

    fn connected(&self, caller: &PeerIdentity) -> PeerIdentity {
        *caller
    }

    fn handle(&self, caller: &mut PeerIdentity, frame: Frame) -> ReplyFuture {
        let request = common::wire::decode(&frame.body).unwrap();
        let key = match (&caller, request) {
            (PeerIdentity::Member { who: SERVER, key }, MasterRequest::Access(AccessRequest::Certify)) => {
                *key
            }
            (PeerIdentity::Open, MasterRequest::Access(AccessRequest::Enroll { key, .. })) => {
                self.enrolled.lock().push(key);
                key
            }
            // A client of the masters asks for the addresses of the others, too.
            _ => {
                let refused = MasterReply::refused(Code::NoRight, "");
                return Box::pin(async { Reply::new(refused, vec![]) });
            }
        };
        let authorities = self.authorities.lock();
        let reply = match self.refusals.lock().pop() {
            Some(code) => MasterReply::refused(code, ""),
            None => MasterReply::Access(AccessReply::Certificate {
                who: SERVER,
                der: authorities[0].sign(CLUSTER, SERVER, &key),
                authorities: authorities.iter().map(|authority| authority.public()).collect(),
            }),
        };
        Box::pin(async { Reply::new(reply, vec![]) })
    }
}

/// A chunkserver with these data directories. The master has these credentials.
async fn start(dirs: &[&TempDir], master: &Arc<Master>, credentials: Credentials) -> Server {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(serve_as(listener, CLUSTER, credentials, master.clone()));
    for dir in dirs {
        std::fs::write(dir.path().join("meta.toml"), "").unwrap();
    }
    let mut config = Config::parse(&format!("masters = [{addr:?}]\nrack = \"r1\"\ndata = [\"x\"]")).unwrap();
    config.data = dirs.iter().map(|dir| dir.path().to_owned()).collect();
    let copy = credential::read(dirs[0].path()).unwrap();
    let threads = dirs.iter().map(|dir| DirThreads::start(dir.path()).unwrap()).collect();
    Server::new(Arc::new(config), threads, vec![], CLUSTER, Some(7), copy)
}

fn new_dirs<const N: usize>() -> [TempDir; N] {
    std::array::from_fn(|_| TempDir::new().unwrap())
}

fn write(dir: &TempDir, authority: &Authority, who: Principal) -> CredentialFile {
    let file = authority.credential(CLUSTER, &[], who).0;
    std::fs::write(dir.path().join(FILE), toml::to_string(&file).unwrap()).unwrap();
    file
}

fn saved(dir: &Path, name: &str) -> Option<CredentialFile> {
    let text = std::fs::read_to_string(dir.join(name)).ok()?;
    Some(CredentialFile::parse(&text).unwrap())
}

#[tokio::test]
async fn clients_see_the_earlier_certificate_until_a_rotation_is_over() {
    let old = Arc::new(Authority::new());
    let new = Arc::new(Authority::new());
    let of_master = old.credential(CLUSTER, &[], Principal::Master(1)).0;
    let of_master =
        of_master.renewed([&new, &old].map(|authority| authority.public().to_string()).into(), None);
    let [own, copy, foreign] = new_dirs();
    let first = write(&own, &old, SERVER);
    let other = write(&foreign, &old, Principal::Server(ServerId(3)));
    let master = Arc::new(Master::default());
    let credentials = Credentials::from(Credential::of(&of_master).unwrap());
    let server = start(&[&own, &copy, &foreign], &master, credentials.clone()).await;
    let renew = async || certificate::renew(&server, &server.credential.copy().unwrap()).await.unwrap();
    // The certificates on disk, and how many authorities they trust.
    let state = || {
        let all = [FILE, EARLIER_FILE].map(|name| {
            let file = saved(own.path(), name);
            let same = saved(copy.path(), name);
            assert_eq!(
                file.as_ref().map(|f| &f.certificate),
                same.as_ref().map(|f| &f.certificate),
                "{name}"
            );
            file.map(|file| (file.certificate == first.certificate, file.authority.len()))
        });
        assert_eq!(saved(foreign.path(), FILE).unwrap().certificate, other.certificate);
        all
    };

    master.trusts(&[&old]);
    renew().await;
    assert_eq!(state(), [Some((true, 1)), None]);
    master.trusts(&[&new, &old]);
    renew().await;
    assert_eq!(state(), [Some((false, 2)), Some((true, 2))]);
    // The same after a restart.
    let restarted = credential::read(copy.path()).unwrap().unwrap();
    assert!(
        restarted.earlier.is_some() && restarted.latest.text == server.credential.copy().unwrap().latest.text
    );

    let mut ended = server.credential.trust_ended();
    master.trusts(&[&new]);
    renew().await;
    assert_eq!(state(), [Some((false, 1)), None]);
    let of_master = new.credential(CLUSTER, &[], Principal::Master(1)).0;
    credentials.set(Credential::of(&of_master).unwrap().unwrap());
    assert!(ended.has_changed().unwrap(), "connections with certificates of the earlier authority end");
    ended.mark_unchanged();
    renew().await;
    assert!(!ended.has_changed().unwrap(), "there is nothing new");
}

#[tokio::test]
async fn a_running_chunkserver_gets_its_certificate_for_the_same_key_after_a_crash() {
    let authority = Arc::new(Authority::new());
    let master = Arc::new(Master::default());
    master.trusts(&[&authority]);
    let dirs: [TempDir; 2] = new_dirs();
    let server = start(&[&dirs[0], &dirs[1]], &master, Credentials::default()).await;
    server.credential.set_permissive(true);
    master.refusals.lock().push(Code::NoRight);
    assert!(enrolment::poll(&server).await.is_err());
    assert!(server.credential.copy().is_none() && credential::read(dirs[0].path()).unwrap().is_none());
    // The answer was lost, and one of the disks, too.
    std::fs::remove_file(dirs[0].path().join(PENDING_KEY_FILE)).unwrap();
    let restarted = start(&[&dirs[0], &dirs[1]], &master, Credentials::default()).await;
    enrolment::resume_pending(&restarted).await;

    let keys = master.enrolled.lock().clone();
    assert!(keys.len() == 2 && keys[0] == keys[1]);
    let credential = restarted.credential.to_peers.get().expect("it has a certificate");
    assert_eq!((credential.principal(), credential.key()), (Some(SERVER), Some(keys[0])));
    for dir in &dirs {
        assert_eq!(credential::read(dir.path()).unwrap().unwrap().latest.credential.key(), Some(keys[0]));
        assert!(!dir.path().join(PENDING_KEY_FILE).exists());
    }
}
