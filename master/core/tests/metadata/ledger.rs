//! Whose bytes are whose: what quotas count, and whose trash goes when space is short.

mod accounts;
mod crowded;
mod deleted;
mod puts;
mod room;

use crate::driver::{CAPACITY, Driver, Queries, code, create};
use common::limits::{ORPHAN_MS, ORPHAN_UNEXTENDED_FULL_MS};
use common::wire::client_master::{
    Attr, ExpectedKind, MasterReply, MasterRequest, Mutation, Owner, Policy, Quota,
};
use common::wire::path::inode_path;
use common::wire::space::Accounts;
use common::{Code, Feature, FileId, StoreId};
use master_core::{
    Command, ExpiryCutoffs, RULES, ReclaimFinding, ReclaimSearch, orphan_cutoff_ns, report_cutoff_ns,
};

const MIB: u64 = 1 << 20;
const NS_PER_MS: u64 = 1_000_000;
/// After this time, each client has reported its open files and renewed its puts.
const GRACE_MS: u64 = ORPHAN_UNEXTENDED_FULL_MS + 1;
const OVER_QUOTA: Option<Code> = Some(Code::QuotaExceeded);
/// The only store of the directory `/ssd`. All other directories use three hard disks.
const SSD: StoreId = StoreId(4);

/// A cluster, and a leader that has led for a long time.
struct Cluster {
    d: Driver,
    search: ReclaimSearch,
}

impl Cluster {
    fn new() -> Cluster {
        Cluster::at_rules(RULES)
    }

    fn at_rules(rules: u16) -> Cluster {
        let mut c = Cluster { d: Driver::at_rules(rules), search: ReclaimSearch::default() };
        c.d.ahead_ns = 2 * ORPHAN_MS * NS_PER_MS;
        c.d.servers(&["hdd1", "hdd2", "hdd3", "ssd"], |_| 0);
        c.mkdir("/ssd");
        for (path, label, replicas) in [("/", "hdd", 3), ("/ssd", "ssd", 1)] {
            let policy =
                Policy { label: Some(label.into()), replication: Some(replicas), ..Policy::default() };
            c.change(Mutation::SetPolicy { path: path.into(), policy });
        }
        c
    }

    #[track_caller]
    fn change(&mut self, change: Mutation) -> MasterReply {
        let reply = self.d.mutate(change.clone());
        assert_eq!(code(&reply), None, "{change:?}: {reply:?}");
        reply
    }

    fn refusal(&mut self, change: Mutation) -> Option<Code> {
        code(&self.d.mutate(change))
    }

    fn mkdir(&mut self, path: &str) {
        self.change(Mutation::Mkdir {
            path: path.into(),
            parents: true,
            mode: 0o755,
            owner: Owner::default(),
        });
    }

    fn limit(&mut self, path: &str, entries: Option<u64>, bytes: Option<u64>) {
        self.mkdir(path);
        self.change(Mutation::SetQuota { path: path.into(), quota: Quota { entries, bytes } });
    }

    /// Creates a file with one chunk, which stays open.
    #[track_caller]
    fn write(&mut self, path: &str, length: u64) -> FileId {
        let MasterReply::AttrAndChunk { attr, chunk } = self.change(create(path, true)) else {
            panic!("{path}")
        };
        self.change(Mutation::ReportLength {
            handle: chunk.expect("it was requested").config.handle,
            length,
        });
        attr.file
    }

    #[track_caller]
    fn delete(&mut self, path: &str) {
        self.change(Mutation::Unlink { path: path.into(), recursive: true, only: ExpectedKind::Anything });
    }

    fn report_open(&mut self, file: FileId) {
        self.change(Mutation::KeepOrphans { files: vec![file] });
    }

    fn attr(&self, file: FileId) -> Option<Attr> {
        self.d.state.lookup().stat(&inode_path(file)).ok()
    }

    /// Writes to a file as a mount does, until it has this length or is refused. Returns the length that it
    /// has then.
    fn grow(&mut self, file: FileId, wanted: u64) -> u64 {
        loop {
            let Ok(MasterReply::Layout { chunks, count }) = self.d.state.contents().layout(file, 0, 1000)
            else {
                panic!()
            };
            let last = chunks.last().expect("it has a chunk");
            let length = self.d.state.lookup().attr(file).chunk_bytes.min(wanted - last.start);
            let handle = last.config.handle;
            let epoch = last.config.epoch;
            self.d.apply(Command::Seal { handle, epoch, length });
            let add = Mutation::AddChunk { file, index: count, declare: None, near: String::new() };
            if last.start + length == wanted || self.refusal(add) == OVER_QUOTA {
                return last.start + length;
            }
        }
    }

    /// Lets a store have this many bytes more than it should.
    fn crowd(&mut self, store: StoreId, excess: u64) {
        let used = CAPACITY / 1000 * master_core::TRASH_PER_MILLE + excess;
        self.d.apply(Command::Usage { stores: vec![(store, CAPACITY, used)] });
    }

    /// Lets time pass, and has the leader take one turn.
    fn wait(&mut self, ms: u64) -> ReclaimFinding {
        self.d.ahead_ns += ms * NS_PER_MS;
        let now_ns = self.d.state.clock_ns() + ms * NS_PER_MS;
        let claimed_ns = report_cutoff_ns(now_ns, u64::MAX);
        let finding = self.search.run_round(self.d.state.contents(), claimed_ns);
        for reclaim in [self.d.state.namespace().reclaim_for_quotas(claimed_ns), finding.reclaim.clone()]
            .into_iter()
            .flatten()
        {
            self.d.apply(Command::Reclaim(reclaim));
        }
        let trash_ns = self.d.state.namespace().trash_cutoff_ns(now_ns, claimed_ns);
        let before =
            ExpiryCutoffs { trash_ns, orphans_ns: orphan_cutoff_ns(now_ns, false), ..Default::default() };
        self.d.apply(Command::Expire { before, budget: 1000 });
        self.d.state.check();
        self.d.state = self.d.reread();
        finding
    }

    fn trash(&self) -> Vec<String> {
        let all = self.d.state.list_trash((0, FileId(0)), 4096).into_iter();
        all.map(|entry| String::from_utf8(entry.path).unwrap()).collect()
    }

    fn free(&self, path: &str) -> u64 {
        self.d.state.contents().space_at(path.as_bytes()).unwrap().free
    }

    /// The accounts of a directory with a quota, or of the cluster for an empty path.
    fn accounts(&self, path: &str) -> Accounts {
        let page = self.d.state.trees().accounts(None, FileId(0), 100, self.d.state.clock_ns());
        let found = page.quotas.iter().find(|item| item.path == path.as_bytes()).map(|item| item.accounts);
        if path.is_empty() { page.cluster } else { found }.expect("it has a quota")
    }
}

fn set_xattr(path: &str, name: &str, bytes: Option<usize>) -> Mutation {
    let value = bytes.map(|bytes| vec![7; bytes - name.len()]);
    Mutation::SetXattr { path: path.into(), name: name.into(), value, there: None }
}

fn rename(from: &str, to: &str) -> Mutation {
    Mutation::Rename { from: from.into(), to: to.into(), replace: true }
}

fn undelete(path: &str) -> Mutation {
    Mutation::Undelete { path: path.into(), to: path.into() }
}

fn begin_put(path: &str, length: u64) -> Mutation {
    Mutation::BeginPut { path: path.into(), length, chunk: true, near: String::new() }
}

fn file_of(reply: MasterReply) -> FileId {
    match reply {
        MasterReply::AttrAndChunk { attr, .. } => attr.file,
        other => panic!("no file: {other:?}"),
    }
}
