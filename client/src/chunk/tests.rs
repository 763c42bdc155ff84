use super::*;
use crate::support::fakes;
use crate::{Client, Config, Error, ExactStat, OpenFile};
use bytes::Bytes;
use client_core::Layout;
use common::wire::client_chunk::{Capability, LimitedRequest};
use common::wire::client_master::{Attr, ChunkInfo, MasterReply, Mutation};
use common::wire::frame::Kind;
use common::{ClusterId, PeerIdentity, Serial};
use common_net::{Frame, Handler, Reply, ReplyFuture, serve};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;

/// A fake server that is master and store at the same time, and refuses requests as instructed.
struct Fake {
    addr: SocketAddr,
    /// Answers to successive writes: a refusal, or none at all.
    writes: Mutex<VecDeque<Option<Code>>>,
    /// Whether the masters know the chunk, for each successive request.
    is_known: Mutex<VecDeque<bool>>,
    /// The last of these answers. The client repeats a request if the machine pauses.
    stays_known: Option<bool>,
    /// Whether the store is missing from the store table. It appears when the masters are asked for the
    /// chunk.
    is_away: AtomicBool,
    /// Whether the client is limited to a directory: the masters send it capabilities.
    is_limited: AtomicBool,
    changes: Mutex<Vec<Mutation>>,
}

const CAPABILITY: Capability = Capability([9; 16]);

fn config() -> ChunkConfig {
    fakes::config(7)
}

fn attr() -> Attr {
    fakes::attr(100, 1, 1 << 26)
}

impl Handler for Fake {
    type State = ();

    fn connected(&self, _: &PeerIdentity) {}

    fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
        if frame.header.kind == Kind::ClientChunk {
            let refused = self.writes.lock().unwrap().pop_front().expect("an answer for each write");
            return Box::pin(async move {
                match refused {
                    Some(code) => Reply::new(ClientChunkReply::Refused(code.into()), vec![]),
                    None => std::future::pending().await,
                }
            });
        }
        if frame.header.kind == Kind::LimitedRequest {
            let LimitedRequest { capability, request } = common::wire::decode(&frame.body).unwrap();
            assert!(capability == CAPABILITY && matches!(request, ClientChunk::Write { .. }), "{request:?}");
            let written = ClientChunkReply::Written { offset: 0, len: 6, serial: Serial(1), replicas: 1 };
            return Box::pin(async { Reply::new(written, vec![]) });
        }

        let reply = match common::wire::decode(&frame.body).unwrap() {
            MasterRequest::Stores => {
                let mut addr = self.addr;
                if self.is_away.load(Ordering::Relaxed) {
                    addr.set_port(1);
                }
                fakes::stores(addr)
            }
            MasterRequest::Stat { .. } => MasterReply::Attr(attr()),
            MasterRequest::Layout { .. } => {
                let config = ChunkConfig { sealed: Some(100), ..config() };
                let chunk = ChunkInfo { index: 0, length: 100, config, start: 0 };
                MasterReply::Layout { chunks: vec![chunk], count: 1 }
            }
            MasterRequest::Mutate { mutation, .. } => {
                self.changes.lock().unwrap().push(mutation);
                MasterReply::Done
            }
            MasterRequest::Activity(_) => MasterReply::Done,
            // The client asks for the addresses of other masters.
            MasterRequest::Status => MasterReply::refused(Code::Unexpected, "there are no others"),
            _ => {
                self.is_away.store(false, Ordering::Relaxed);
                let is_known = self.is_known.lock().unwrap().pop_front().or(self.stays_known);
                match is_known.expect("no request is needed") {
                    true if self.is_limited.load(Ordering::Relaxed) => MasterReply::Limited {
                        reply: common::wire::encode(&MasterReply::Config(config())),
                        capabilities: vec![(config().handle, config().primary, CAPABILITY)],
                    },
                    true => MasterReply::Config(config()),
                    false => MasterReply::refused(Code::NoSuchChunk, "the chunk"),
                }
            }
        };
        Box::pin(async { Reply::new(reply, vec![]) })
    }
}

async fn start(writes: &[Option<Code>], is_known: &[bool]) -> (Client, Arc<Fake>) {
    start_with(writes, is_known, false).await
}

async fn start_with(writes: &[Option<Code>], is_known: &[bool], is_away: bool) -> (Client, Arc<Fake>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let writes = Mutex::new(writes.iter().copied().collect());
    let stays_known = is_known.last().copied();
    let is_known = Mutex::new(is_known.iter().copied().collect());
    let is_away = AtomicBool::new(is_away);
    let fake = Arc::new(Fake {
        addr,
        writes,
        is_known,
        stays_known,
        is_away,
        is_limited: AtomicBool::new(false),
        changes: Mutex::default(),
    });
    tokio::spawn(serve(listener, ClusterId(5), fake.clone()));
    // With the cluster's id, no credential file of the user matches this address.
    let config = Config { cluster: Some(ClusterId(5)), ..Config::new(vec![addr.to_string()]) };
    (Client::connect(config).await.unwrap(), fake)
}

/// The error of an append with these answers.
async fn append(writes: &[Option<Code>], is_known: &[bool]) -> Error {
    let (client, _) = start(writes, is_known).await;
    let done = client.inner.io.write_chunk(&mut config(), None, Bytes::from_static(b"record")).await;
    done.expect_err("nothing is written")
}

/// The record may have been appended and read before its file was truncated. A caller that gets a refusal
/// would append it again.
#[tokio::test]
async fn an_append_with_an_unknown_outcome_is_not_reported_as_refused() {
    let gone = Some(Code::NoSuchChunk);
    for (writes, is_known) in [
        (&[None][..], &[false][..]),
        (&[None, gone], &[true]),
        (&[Some(Code::Reconfiguring), gone], &[true]),
        (&[Some(Code::NotInSession), Some(Code::StaleEpoch)], &[true, false]),
    ] {
        let error = append(writes, is_known).await;
        assert!(matches!(error, Error::Unknown { .. }), "{writes:?}, {is_known:?}: {error:?}");
    }

    for (writes, is_known) in [
        (&[gone][..], &[][..]),
        (&[Some(Code::StaleEpoch), gone], &[true]),
        (&[Some(Code::NoCapability), gone], &[true]),
        (&[Some(Code::StaleEpoch)], &[false]),
    ] {
        let error = append(writes, is_known).await;
        assert_eq!(
            error.code(),
            Some(Code::NoSuchChunk),
            "{writes:?}, {is_known:?}: it goes to the next chunk"
        );
    }
}

/// A client need not know that it is limited to a directory, or for how long a capability is valid.
#[tokio::test]
async fn a_write_that_needs_a_capability_gets_it_from_the_masters() {
    let (client, fake) = start(&[Some(Code::NoCapability)], &[true]).await;
    fake.is_limited.store(true, Ordering::Relaxed);
    assert!(client.inner.io.may_read_directly());
    client
        .inner
        .io
        .write_chunk(&mut config(), None, Bytes::from_static(b"record"))
        .await
        .expect("it is written");
    assert!(!client.inner.io.may_read_directly(), "the files of stores contain the data of all");
}

/// Such a write can be sent as a new one when the store is back.
#[tokio::test]
async fn a_write_that_reached_no_store_has_a_known_outcome() {
    let (client, _) = start_with(&[Some(Code::NoSuchChunk)], &[true], true).await;
    let done = client.inner.io.write_chunk(&mut config(), None, Bytes::from_static(b"record")).await;
    let error = done.expect_err("its chunk is gone");
    assert_eq!(error.code(), Some(Code::NoSuchChunk), "{error:?}");
}

/// Another client may have the lock by now, and may have written to the file.
#[tokio::test]
async fn a_write_is_not_repeated_after_its_lock_was_lost() {
    let (client, fake) = start(&[None, Some(Code::BadArgument)], &[true]).await;
    let config = ChunkConfig { sealed: Some(100), ..config() };
    let layout = Layout::new(vec![ChunkInfo { index: 0, length: 100, config, start: 0 }], 0);
    let file = OpenFile::new(&client, &ExactStat { layout: Some(layout), ..attr().into() });
    file.write(0, b"under the lock").await.unwrap();
    file.send_gathered().await.unwrap();
    while fake.writes.lock().unwrap().len() > 1 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    file.abandon();
    let error = file.sync().await.expect_err("it may not have been written");
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
    assert_eq!(fake.writes.lock().unwrap().len(), 1, "it is sent once");
}

/// The masters can refuse a repeated request after they have carried out the first one.
#[tokio::test]
async fn an_abandoned_upload_that_has_a_name_keeps_its_data() {
    let (client, fake) = start(&[], &[false]).await;
    client.abandon_upload(attr().file);
    client.inner.uploads.wait_for_deletions().await;
    assert_eq!(fake.is_known.lock().unwrap().len(), 1, "only its attributes are requested");
}

#[tokio::test]
async fn a_write_without_an_answer_is_fenced_before_a_lock_is_returned() {
    let (client, fake) = start(&[None, None], &[false]).await;
    let holder = client.lock_claims().begin_locks("a".into()).await.unwrap();
    let ids = common::fence::WriterIds::of_holder(holder);
    let of = common::Lockable { file: attr().file, flock: false };
    let write = async || client.inner.io.write_chunk(&mut config(), None, Bytes::from_static(b"a")).await;
    write().await.unwrap_err();
    client.lock_claims().unclaim(holder, of, Default::default(), false).await.unwrap();
    client.lock_claims().unclaim(holder, of, Default::default(), true).await.unwrap();
    write().await.unwrap_err();
    client.lock_claims().end_locks(holder).await.unwrap();

    let unclaim = |recalled| Mutation::Unclaim { holder, of, keep: Default::default(), recalled };
    let [first, second] = [ids, ids.next()].map(|ids| Mutation::Fence { last: ids.fence() });
    let mut changes = fake.changes.lock().unwrap();
    // The client repeats a request if the machine pauses.
    changes.dedup();
    assert_eq!(changes[1..], [first, unclaim(false), unclaim(true), second, Mutation::EndLocks { holder }]);
}
