use super::*;
use crate::Config;
use crate::support::fakes;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{
    Attr, Condition, Conditional, MasterReply, MasterRequest, Mutation, WriteReport,
};
use common::wire::frame::Kind;
use common::{ChunkHandle, ClusterId, Code, Epoch, PeerIdentity, Serial};
use common_net::{Frame, Handler, Reply, ReplyFuture, serve};
use std::net::SocketAddr;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::timeout;

/// A fake server that is master and store at the same time, with a single file.
struct Cluster {
    addr: SocketAddr,
    /// Whether no chunk can be added.
    is_full: bool,
    /// How many requests for a chunk find no store.
    without_stores: usize,
    /// How many writes get no answer.
    unanswered: usize,
    chunks: Vec<ChunkInfo>,
    /// Maximum size of new chunks in bytes.
    chunk_bytes: u64,
    /// Handle of the next chunk.
    next: u64,
    /// The lengths to which the file was truncated.
    cuts: Vec<u64>,
    /// The epochs in which the store was informed of truncations.
    informed: Vec<Epoch>,
    /// Reports of writes.
    reports: Vec<WriteReport>,
    /// How often the client has said that it overwrites the file, if the masters know that.
    overwriting: Option<usize>,
}

impl Cluster {
    fn add(&mut self) -> ChunkInfo {
        let start = self.chunks.last().map_or(0, |last| last.start + last.length);
        let index = self.chunks.len() as u32;
        let config = fakes::config(self.next);
        let chunk = ChunkInfo { index, length: 0, config, start };
        self.next += 1;
        self.chunks.push(chunk.clone());
        chunk
    }

    fn attr(&self) -> Attr {
        let length = self.chunks.iter().map(|chunk| chunk.length).sum();
        // The first write to an old file would send a report of its own.
        static MTIME_NS: LazyLock<i64> = LazyLock::new(|| unix_nanos(SystemTime::now()));
        Attr { mtime_ns: *MTIME_NS, ..fakes::attr(length, self.chunks.len() as u64, self.chunk_bytes) }
    }

    fn epochs(&self, change: &Mutation) -> Condition {
        let loses_data = change.removes_data_from();
        let affected = self.chunks.iter().filter(|c| loses_data(c.config.handle, c.start + c.length));
        Condition::Epochs(affected.map(|c| (c.config.handle, c.config.epoch)).collect())
    }

    fn change(&mut self, mutation: Mutation) -> MasterReply {
        match mutation {
            Mutation::Conditional(Conditional { condition, change }) if condition == self.epochs(&change) => {
                self.change(*change)
            }
            Mutation::Conditional(_) => MasterReply::refused(Code::StaleEpoch, "a chunk"),
            Mutation::Empty { chunk: true, .. } | Mutation::AddChunk { .. } if self.is_full => {
                MasterReply::refused(Code::QuotaExceeded, "the file")
            }
            Mutation::Empty { chunk, .. } => {
                self.cuts.push(0);
                self.chunks.clear();
                let chunk = chunk.then(|| self.add());
                MasterReply::AttrAndChunk { attr: self.attr(), chunk }
            }
            Mutation::Truncate { length, .. } => {
                self.cuts.push(length);
                MasterReply::Attr(Attr { length, ..self.attr() })
            }
            Mutation::AddChunk { .. } if self.without_stores > 0 => {
                self.without_stores -= 1;
                MasterReply::refused(Code::NoServers, "none is up")
            }
            Mutation::AddChunk { .. } => MasterReply::Chunk(self.add()),
            Mutation::ReportWrites { files } => {
                self.reports.extend(files);
                MasterReply::Done
            }
            Mutation::Overwriting { .. } if self.overwriting.is_some() => {
                self.overwriting = self.overwriting.map(|times| times + 1);
                MasterReply::Done
            }
            Mutation::Extend { .. } | Mutation::Overwriting { .. } => {
                MasterReply::refused(Code::UnknownVersion, "not all masters know it yet")
            }
            Mutation::FillHole { .. } => MasterReply::refused(Code::BeyondEnd, "the offset"),
            Mutation::AddHole { length, .. } => {
                self.add();
                let hole = self.chunks.last_mut().expect("just added");
                hole.config.handle = ChunkHandle::HOLE;
                hole.config.sealed = Some(length);
                hole.length = length;
                MasterReply::Chunk(hole.clone())
            }
            other => panic!("{other:?}"),
        }
    }

    fn asked(&mut self, request: MasterRequest) -> MasterReply {
        match request {
            MasterRequest::Mutate { mutation, .. } => self.change(mutation),
            MasterRequest::Stat { .. } => MasterReply::Attr(self.attr()),
            MasterRequest::Lookup { .. } => {
                MasterReply::AttrAndChunk { attr: self.attr(), chunk: self.chunks.last().cloned() }
            }
            MasterRequest::Layout { from, .. } => MasterReply::Layout {
                chunks: self.chunks[from as usize..].to_vec(),
                count: self.chunks.len() as u32,
            },
            MasterRequest::Config { handle, .. } | MasterRequest::PrimarySilent { handle, .. } => {
                let known = self.chunks.iter().find(|chunk| chunk.config.handle == handle);
                MasterReply::Config(known.expect("it is there").config.clone())
            }
            MasterRequest::Activity(_) => MasterReply::Done,
            MasterRequest::Stores => fakes::stores(self.addr),
            // The client asks for the addresses of other masters.
            MasterRequest::Status => MasterReply::refused(Code::Unexpected, "there are no others"),
            other => panic!("{other:?}"),
        }
    }

    fn asked_of_store(&mut self, request: ClientChunk, epoch: Epoch) -> ClientChunkReply {
        match request {
            ClientChunk::Write { handle, offset, len, .. } => {
                let chunk = self.chunks.iter_mut().find(|chunk| chunk.config.handle == handle);
                let chunk = chunk.expect("it is there");
                let offset = offset.unwrap_or(chunk.length);
                chunk.length = chunk.length.max(offset + u64::from(len));
                ClientChunkReply::Written { offset, len, serial: Serial(1), replicas: 1 }
            }
            ClientChunk::Seal { handle } => {
                let chunk = self.chunks.iter_mut().find(|chunk| chunk.config.handle == handle);
                let chunk = chunk.expect("it is there");
                chunk.config.sealed = Some(chunk.length);
                ClientChunkReply::Sealed { length: chunk.length }
            }
            ClientChunk::Truncated { .. } => {
                self.informed.push(epoch);
                ClientChunkReply::Sealed { length: 0 }
            }
            other => panic!("{other:?}"),
        }
    }
}

struct Fake(Mutex<Cluster>);

impl Handler for Fake {
    type State = ();

    fn connected(&self, _: &PeerIdentity) {}

    fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
        let mut cluster = self.0.lock().unwrap();
        if frame.header.kind == Kind::ClientChunk && cluster.unanswered > 0 {
            cluster.unanswered -= 1;
            return Box::pin(std::future::pending());
        }
        let reply = if frame.header.kind == Kind::ClientChunk {
            Reply::new(
                cluster.asked_of_store(common::wire::decode(&frame.body).unwrap(), Epoch(frame.header.epoch)),
                vec![],
            )
        } else {
            Reply::new(cluster.asked(common::wire::decode(&frame.body).unwrap()), vec![])
        };
        Box::pin(async { reply })
    }
}

/// A file of 100 bytes in one chunk, and the server.
async fn start() -> (OpenFile, Arc<Fake>) {
    start_with(1 << 26).await
}

/// Opens a file on a fake cluster with chunks of at most this size.
async fn start_with(chunk_bytes: u64) -> (OpenFile, Arc<Fake>) {
    start_within(chunk_bytes, Duration::from_secs(30)).await
}

/// Like `start_with`, with a time limit for requests.
async fn start_within(chunk_bytes: u64, deadline: Duration) -> (OpenFile, Arc<Fake>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let chunks = vec![];
    let cuts = vec![];
    let informed = vec![];
    let reports = vec![];
    let is_full = false;
    let unanswered = 0;
    let overwriting = None;

    let mut cluster = Cluster {
        addr,
        is_full,
        without_stores: 0,
        unanswered,
        chunks,
        chunk_bytes,
        next: 7,
        cuts,
        informed,
        reports,
        overwriting,
    };

    cluster.add();
    cluster.chunks[0].length = 100;
    cluster.chunks[0].config.sealed = Some(100);
    let attr = cluster.attr();
    let layout = Layout::new(cluster.chunks.clone(), 0);

    let fake = Arc::new(Fake(Mutex::new(cluster)));
    tokio::spawn(serve(listener, ClusterId(5), fake.clone()));
    // With the cluster's id, no credential file of the user matches this address.
    let config = Config { cluster: Some(ClusterId(5)), deadline, ..Config::new(vec![addr.to_string()]) };
    let client = Client::connect(config).await.unwrap();
    (OpenFile::new(&client, &ExactStat { layout: Some(layout), ..attr.into() }), fake)
}

/// When the file was opened, its quota was nearly used up.
#[tokio::test]
async fn chunks_are_as_long_as_the_masters_say_when_they_are_made() {
    let (file, fake) = start_with(10).await;
    fake.0.lock().unwrap().chunk_bytes = 1 << 26;
    file.write(100, &[7; 1000]).await.unwrap();
    file.sync().await.unwrap();
    let lengths = || fake.0.lock().unwrap().chunks.iter().map(|chunk| chunk.length).collect::<Vec<_>>();
    assert_eq!(lengths(), [100, 1000]);

    let (file, fake) = start_with(10).await;
    fake.0.lock().unwrap().chunk_bytes = 300;
    for _ in 0..5 {
        file.append(&[7; 100]).await.unwrap();
    }
    let lengths = || fake.0.lock().unwrap().chunks.iter().map(|chunk| chunk.length).collect::<Vec<_>>();
    assert_eq!(lengths(), [100, 300, 200]);
}

#[tokio::test]
async fn the_present_primary_is_informed_of_a_truncation_although_the_layout_is_outdated() {
    let (file, fake) = start().await;
    fake.0.lock().unwrap().chunks[0].config.epoch = Epoch(5);
    file.truncate(0, false).await.unwrap();
    let cluster = fake.0.lock().unwrap();
    assert_eq!((&cluster.cuts[..], &cluster.informed[..]), (&[0][..], &[Epoch(5)][..]));
}

#[tokio::test]
async fn a_truncation_without_space_reaches_the_masters_at_once_and_stays_after_a_refused_write() {
    let (file, fake) = start().await;
    fake.0.lock().unwrap().is_full = true;
    assert_eq!(file.truncate(0, true).await.unwrap().attr.length, 0);
    assert_eq!(fake.0.lock().unwrap().cuts, [0]);
    assert_eq!(file.write(0, b"new").await.unwrap_err().code(), Some(Code::QuotaExceeded));
    assert!(file.is_clean() && file.read(0, 100).await.unwrap().is_empty());
    fake.0.lock().unwrap().is_full = false;
    file.write(0, b"new").await.unwrap();
    file.sync().await.unwrap();
    assert_eq!(fake.0.lock().unwrap().attr().length, 3);
}

#[tokio::test]
async fn a_write_behind_the_end_works_while_a_master_is_of_an_earlier_build() {
    let (file, fake) = start().await;
    file.write_through(150, b"new").await.unwrap();
    let cluster = fake.0.lock().unwrap();
    assert_eq!(cluster.chunks.iter().map(|chunk| chunk.length).collect::<Vec<_>>(), [100, 50, 3]);
}

/// A machine that was suspended may notice only now that its locks are lost, and others have written since.
#[tokio::test]
async fn a_write_does_not_outlive_its_lock() {
    let (file, fake) = start_within(1 << 26, Duration::from_secs(2)).await;
    let file = Arc::new(file);
    let held = Arc::downgrade(&file);
    let looks = AtomicUsize::new(0);
    file.client.look_before_sending(move || {
        // The second attempt comes too late.
        if looks.fetch_add(1, Ordering::Relaxed) > 0 {
            held.upgrade().unwrap().abandon();
        }
        None
    });
    fake.0.lock().unwrap().unanswered = 1;
    file.write(100, b"late").await.unwrap();
    assert!(file.sync().await.is_err());
    assert_eq!(fake.0.lock().unwrap().unanswered, 0, "it was sent once");
}

/// Nobody else knows such a file, and its program was told that it is closed.
#[tokio::test]
async fn persistent_writes_go_on_when_their_time_limit_is_over() {
    for is_persistent in [true, false] {
        // The time limit is over with the first attempt.
        let (file, fake) = start_within(1 << 26, crate::chunk::write::WRITE_TIMEOUT).await;
        let persistent = is_persistent.then(|| file.persist());
        fake.0.lock().unwrap().unanswered = 1;
        file.write(0, b"old").await.unwrap();
        file.send_gathered().await.unwrap();
        // It has to wait for the first write, and must not be lost meanwhile.
        file.write(0, b"new").await.unwrap();
        let mut synced = file.sync_persistently(KnownErrors::default()).await;
        while let Ok(false) = synced {
            synced = file.sync_persistently(KnownErrors::default()).await;
        }
        assert_eq!(synced.is_ok(), is_persistent, "{synced:?}");
        assert_eq!(fake.0.lock().unwrap().unanswered, 0);
        drop(persistent);
    }
}

#[tokio::test]
async fn a_file_is_extended_but_never_cut_while_a_master_is_of_an_earlier_build() {
    let (file, fake) = start().await;
    for (wanted, length) in [(150, 150), (120, 150), (200, 200)] {
        file.extend(wanted).await.unwrap();
        assert_eq!(fake.0.lock().unwrap().attr().length, length);
    }
    assert!(fake.0.lock().unwrap().cuts.is_empty());
}

/// Waits until the server has this many bytes, and the masters know when they were written.
async fn wait_for_report(fake: &Fake, length: u64) {
    let is_there = || {
        let cluster = fake.0.lock().unwrap();
        cluster.attr().length == length && cluster.reports.iter().any(|report| report.mtime_ns.is_some())
    };
    let wait = async {
        while !is_there() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(30), wait).await.expect("it is sent");
}

#[tokio::test]
#[ignore = "second tier: it waits for a timer"]
async fn what_a_program_has_written_is_sent_although_it_keeps_the_file_open() {
    let (file, fake) = start().await;
    let data = [7; 10];
    file.write(100, &data).await.unwrap();
    assert_eq!(fake.0.lock().unwrap().attr().length, 100, "it waits for more");
    wait_for_report(&fake, 110).await;
    let is_clean = async {
        while !file.is_clean() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(30), is_clean).await.expect("a close has nothing left to do");

    // The same when the process is about to end.
    fake.0.lock().unwrap().reports.clear();
    file.write(110, &data).await.unwrap();
    file.client.send_open_files();
    wait_for_report(&fake, 120).await;
}

/// Each report is an entry in the log of the masters.
#[tokio::test]
async fn a_program_that_overwrites_data_again_and_again_does_not_report_each_time() {
    for (known, reports) in [(Some(0), 1), (None, 20)] {
        let (file, fake) = start().await;
        fake.0.lock().unwrap().overwriting = known;
        let began = Instant::now();
        for _ in 0..20 {
            file.write(0, &[7; 10]).await.unwrap();
            file.sync().await.unwrap();
        }
        let told = {
            let cluster = fake.0.lock().unwrap();
            (cluster.reports.len(), cluster.overwriting)
        };
        // On a busy machine, its time can be over.
        if began.elapsed() < Duration::from_secs(1) {
            assert_eq!(told, (reports, known.map(|_| 2)));
        }
        file.report().await.unwrap();
        assert!(file.is_clean());
        let is_told = fake.0.lock().unwrap().reports.len() > told.0;
        assert_eq!(is_told, known.is_some(), "others learn the last time, too");
    }
}

/// The kernel's requests come on threads without a runtime.
#[tokio::test]
async fn a_thread_that_cannot_start_the_timer_leaves_the_write_to_another() {
    let (file, fake) = start().await;
    let file = Arc::new(file);
    let gather = |at| {
        let file = file.clone();
        std::thread::spawn(move || file.try_gather(at, &[7; 10])).join().unwrap()
    };
    assert_eq!(gather(100), Gathered::Not);
    file.write(100, &[7; 10]).await.unwrap();
    assert_eq!(gather(110), Gathered::Taken);
    file.client.send_open_files();
    wait_for_report(&fake, 120).await;
}

/// Others can write at the same time, so this cannot wait for all writes.
#[tokio::test]
async fn a_write_through_returns_when_its_own_data_is_there() {
    let (file, fake) = start_within(1 << 26, Duration::from_secs(2)).await;
    fake.0.lock().unwrap().unanswered = 1;
    file.write(0, &[1; 10]).await.unwrap();
    file.send_gathered().await.unwrap();
    timeout(Duration::from_secs(1), file.write_through(100, &[7; 10])).await.expect("in time").unwrap();
    assert_eq!(fake.0.lock().unwrap().attr().length, 110);
}

#[tokio::test]
async fn a_write_keeps_its_time_if_it_follows_a_change_of_the_time_that_nobody_waits_for() {
    let (file, fake) = start().await;
    let file = Arc::new(file);
    file.write(100, b"old").await.unwrap();
    let busy = file.state.lock().await;
    file.clone().forget_time_in_turn();
    drop(busy);
    file.write(103, b"new").await.unwrap();
    tokio::task::yield_now().await;
    file.report().await.unwrap();
    assert!(fake.0.lock().unwrap().reports.iter().any(|report| report.mtime_ns.is_some()));
}

#[tokio::test]
async fn overwrites_are_announced_again_when_the_masters_have_answered_a_report() {
    let (file, fake) = start().await;
    file.write_through(0, b"not announced").await.unwrap();
    fake.0.lock().unwrap().overwriting = Some(0);
    file.client.send_open_files();
    let is_clean = async {
        while !file.is_clean() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(30), is_clean).await.expect("the write is reported");
    file.write_through(0, b"announced").await.unwrap();
    assert_eq!(fake.0.lock().unwrap().overwriting, Some(1));
}

#[tokio::test]
async fn an_append_waits_for_stores_for_longer_than_they_need_for_new_leases() {
    let (file, fake) = start().await;
    fake.0.lock().unwrap().without_stores = crate::layout::allocation::NO_SERVER_RETRIES as usize + 1;
    assert_eq!(file.append(b"new").await.unwrap(), 100);
}

#[tokio::test]
async fn an_overwrite_by_path_is_announced_before_it_is_sent() {
    let (file, fake) = start().await;
    {
        let mut cluster = fake.0.lock().unwrap();
        cluster.overwriting = Some(0);
        cluster.unanswered = 1;
    }
    let is_sent = async {
        while fake.0.lock().unwrap().unanswered > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(fake.0.lock().unwrap().overwriting, Some(1));
    };
    tokio::join!(file.client.write_at(b"/f", 0, b"new"), is_sent).0.unwrap();
}
