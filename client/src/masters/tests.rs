use super::*;
use crate::{Client, Config};
use common::limits::CHANGE_RETRY_MS;
use common::{PeerIdentity, RequestId, Span};
use common_net::{Frame, Handler, Reply, ReplyFuture, serve};
use std::collections::VecDeque;
use tokio::net::TcpListener;

const LIMIT: Duration = Duration::from_secs(60);

/// A fake master that answers changes as instructed: with a refusal, with `Done`, or not at all.
struct Fake {
    answers: Mutex<VecDeque<Option<MasterReply>>>,
    changes: Mutex<Vec<RequestId>>,
}

impl Handler for Fake {
    type State = ();

    fn connected(&self, _: &PeerIdentity) {}

    fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
        let reply = match wire::decode(&frame.body).unwrap() {
            MasterRequest::Mutate { request, .. } => {
                self.changes.lock().unwrap().push(request);
                self.answers.lock().unwrap().pop_front().expect("an answer for each change")
            }
            MasterRequest::Stores => Some(MasterReply::Stores { version: 1, stores: vec![] }),
            _ => Some(MasterReply::refused(Code::Unexpected, "")),
        };
        Box::pin(async move {
            match reply {
                Some(reply) => Reply::new(reply, vec![]),
                None => std::future::pending().await,
            }
        })
    }
}

/// Changes something at a master with these answers, which recognises repeated requests for a while. Returns
/// the result, and the requests that the master has got.
async fn change(
    recognised: Span,
    answers: Vec<Option<MasterReply>>,
) -> (Result<MasterReply>, Vec<RequestId>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // With the cluster's id, no credential file of the user matches this address.
    let config = Config {
        cluster: Some(ClusterId(5)),
        ..Config::new(vec![listener.local_addr().unwrap().to_string()])
    };
    let fake = Arc::new(Fake { answers: Mutex::new(answers.into()), changes: Mutex::default() });
    tokio::spawn(serve(listener, ClusterId(5), fake.clone()));
    let client = Client::connect(config).await.unwrap();

    let change = Mutation::EmptyTrash { before_ns: 0 };
    let attempts = Attempts::with_dedup_window(recognised);
    let done =
        client.inner.masters.mutate_with_retries(change, None, Instant::now() + 2 * LIMIT, attempts, None);
    let done = tokio::time::timeout(LIMIT, done).await.expect("long before its deadline");
    let done = done.map(|(reply, _)| reply);
    let changes = fake.changes.lock().unwrap().clone();
    (done, changes)
}

fn forgotten() -> Option<MasterReply> {
    Some(MasterReply::refused(Code::Forgotten, ""))
}

#[tokio::test]
async fn a_client_that_was_idle_for_long_goes_on_under_a_new_id() {
    let recognised = Span::from_ms(CHANGE_RETRY_MS);
    // The first answer is lost: that the client is forgotten proves all the same that nothing was done.
    for answers in [vec![forgotten()], vec![None, forgotten()]] {
        let count = answers.len();
        let (done, changes) = change(recognised, [answers, vec![Some(MasterReply::Done)]].concat()).await;
        assert_eq!(done.unwrap(), MasterReply::Done);
        assert_eq!(changes.len(), count + 1);
        assert_ne!(changes[count].client, changes[0].client);
    }
}

/// The masters may have carried it out, and forgotten that. Others may have made changes since.
#[tokio::test]
async fn a_change_is_not_repeated_when_the_masters_may_not_recognise_it() {
    // The masters would carry it out again at once if it was the client's first request.
    let (done, changes) = change(Span::from_ms(1), vec![None, Some(MasterReply::Done)]).await;
    let error = done.expect_err("its outcome is not known");
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
    assert!(error.to_string().contains("look whether it was done"), "{error}");
    assert_eq!(changes.len(), 1);
    // Otherwise they refuse it, which proves nothing by now.
    let (done, changes) = change(Span(1), vec![forgotten(), Some(MasterReply::Done)]).await;
    assert!(matches!(done, Err(Error::Unknown { .. })), "{done:?}");
    assert_eq!(changes.len(), 1);
}

/// The futures of lists contain closures, which can keep the compiler from proving that they are `Send`.
#[tokio::test]
async fn programs_can_spawn_requests_for_lists() {
    let client = Client::new(Config::new(vec!["127.0.0.1:1".into()])).unwrap();
    let lists = async move {
        let _ = (
            client.trash().await,
            client.admin().snapshots().await,
            client.admin().quotas().await,
            client.admin().locks().await,
        );
        let _ = (
            client.admin().store_details().await,
            client.admin().members().await,
            client.admin().s3_keys().await,
        );
        let _ = client.bucket(b"/").buckets_with_uploads().await;
    };
    tokio::spawn(lists).abort();
}
