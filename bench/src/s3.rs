//! `cairn bench s3`: the same loads through a gateway and with the client library, in turn.

mod endpoint;
mod workers;

use crate::load::{LoadPlan, Row, run_workers};
use crate::workloads::random_bytes;
use anyhow::Context;
use client::objects::Bucket;
use client::{Client, Config};
use common::limits::WRITE_BYTES_MAX;
use endpoint::{Connection, Endpoint};
use std::sync::Arc;
use workers::{BucketAccess, EmptyPutWorker, Lister, MetadataWorker, ObjectSet, TransferWorker};

const SMALL_OBJECT_BYTES: usize = 4096;
/// Number of small objects that each client reads in turn.
const OBJECTS_READ: u64 = 16;
/// Number of concurrent puts that create the objects for the listing benchmark.
const CONCURRENT_PUTS: u64 = 256;

/// What `cairn bench s3` measures.
#[derive(Clone, Debug)]
pub struct S3Job {
    /// Size of the large object in MiB.
    pub mib: u64,
    /// Number of keys to list, if any.
    pub keys: Option<u64>,
    /// How often each load runs. The median counts.
    pub rounds: u32,
    /// The cluster directory that holds the gateway's buckets. Defaults to this client's directory.
    pub root: Option<String>,
}

/// The two sides of a comparison.
#[derive(Clone, Copy)]
enum Side {
    /// The baseline: the client library, or a load without concurrent listings.
    Baseline,
    /// The gateway, or a load with concurrent listings.
    Measured,
}

/// Labels of a comparison: the names of both sides, and a description of the baseline.
struct Comparison {
    names: [&'static str; 2],
    baseline_label: &'static str,
}

const VERSUS_LIBRARY: Comparison =
    Comparison { names: ["client library", "S3 gateway"], baseline_label: "the rate of the client library" };
const VERSUS_REMOTE_LIBRARY: Comparison =
    Comparison { baseline_label: "the rate of the client library over the network", ..VERSUS_LIBRARY };
const VERSUS_BUSY_THREAD: Comparison = Comparison {
    names: ["beside a busy thread", "during S3 listings"],
    baseline_label: "the rate beside a busy thread",
};
const VERSUS_IDLE: Comparison =
    Comparison { names: ["alone", "during S3 listings"], baseline_label: "the rate without listings" };

/// Runs the loads in `dir`, which is a bucket of the gateway and has the directory `work`.
pub(crate) async fn run(
    config: &Config,
    dir: &[u8],
    job: &S3Job,
    plan: &LoadPlan,
) -> anyhow::Result<Vec<Row>> {
    let endpoint = Arc::new(Endpoint::from_environment()?);
    let client = Client::connect(config.clone()).await?;
    client.wait_for_objects().await?;
    let shown = String::from_utf8_lossy(dir);
    let name = shown.rsplit('/').next().unwrap_or_default();
    Connection::open(&endpoint, name).await?.list("", None).await.with_context(|| {
        format!("use {shown} as a bucket; --root and the S3 key must name the gateway's directory")
    })?;
    let loads = Loads { endpoint, name, dir, bucket: client.bucket(dir), job, plan };
    let remote = Client::connect(Config { reads_here: false, ..config.clone() }).await?;
    let mut rows = loads.measure_large(remote.bucket(dir)).await?;
    remote.close().await;
    rows.extend(loads.measure_small().await?);
    if let Some(keys) = job.keys {
        rows.extend(loads.measure_listing(keys).await?);
    }
    client.close().await;
    Ok(rows)
}

#[derive(Clone)]
struct Loads<'a> {
    endpoint: Arc<Endpoint>,
    /// The name of the bucket, and its path in the cluster.
    name: &'a str,
    dir: &'a [u8],
    /// All workers share one client of the library, as the requests of a gateway do.
    bucket: Bucket,
    job: &'a S3Job,
    plan: &'a LoadPlan,
}

impl Loads<'_> {
    async fn access(&self, side: Side) -> anyhow::Result<BucketAccess> {
        Ok(match side {
            Side::Baseline => BucketAccess::Library(self.bucket.clone()),
            Side::Measured => BucketAccess::Gateway(Connection::open(&self.endpoint, self.name).await?),
        })
    }

    fn path(&self, key: &str) -> Vec<u8> {
        [self.dir, b"/", key.as_bytes()].concat()
    }

    /// Measures both sides in each round, in changing order. Returns the median of each by `rate`.
    async fn compare(
        &self,
        group: &str,
        comparison: Comparison,
        rate: fn(&Row) -> f64,
        measure: impl AsyncFn(Side) -> anyhow::Result<Row>,
    ) -> anyhow::Result<[Row; 2]> {
        let mut rows = [vec![], vec![]];
        let mut order = [Side::Baseline, Side::Measured];
        for _ in 0..self.job.rounds.max(1) {
            for side in order {
                let name = comparison.names[side as usize].into();
                rows[side as usize].push(Row { load_name: group.into(), name, ..measure(side).await? });
            }
            order.reverse();
        }
        let [base, mut measured] = rows.map(|mut rows| {
            common::cold::sort_by(&mut rows, |a, b| rate(a).total_cmp(&rate(b)));
            rows.swap_remove(rows.len() / 2)
        });
        measured.baseline_ratio = Some((rate(&measured) / rate(&base), comparison.baseline_label));
        Ok([base, measured])
    }

    /// Runs one worker for each set of objects.
    async fn transfer(
        &self,
        side: Side,
        is_put: bool,
        sets: &[ObjectSet],
        numbers: impl Iterator<Item = u64> + Clone + Send + 'static,
        plan: &LoadPlan,
    ) -> anyhow::Result<Row> {
        let mut workers = vec![];
        for objects in sets.iter().cloned() {
            let access = self.access(side).await?;
            workers.push(TransferWorker { access, objects, is_put, key_numbers: Box::new(numbers.clone()) });
        }
        measure_load(plan, workers).await
    }

    /// Measures puts and gets of a large object. `remote` is the same bucket with direct reads disabled.
    async fn measure_large(&self, remote: Bucket) -> anyhow::Result<Vec<Row>> {
        let mib = self.job.mib;
        let plan = LoadPlan::until_done(1);
        let large = [ObjectSet {
            prefix: "work/large-".into(),
            block: random_bytes(WRITE_BYTES_MAX, 0),
            blocks: mib,
        }];
        let path = self.path(&large[0].key(0));
        let once = async |side, is_put| self.transfer(side, is_put, &large, 0..1, &plan).await;
        // Truncate after each put, because a replaced object would keep its space for a while.
        let free = async || self.bucket.client().truncate(&path, 0).await;
        let put = async |side| {
            let row = once(side, true).await?;
            free().await?;
            Ok(row)
        };
        let puts =
            self.compare(&format!("put an object of {mib} MiB"), VERSUS_LIBRARY, Row::mb_per_s, put).await?;
        // Both sides read one object, which has the gateway's checksums. Two reads warm the caches.
        once(Side::Measured, true).await?;
        once(Side::Baseline, false).await?;
        once(Side::Baseline, false).await?;
        let get = async |side| once(side, false).await;
        let group = format!("get an object of {mib} MiB; the library reads stores on this machine directly");
        let gets = self.compare(&group, VERSUS_LIBRARY, Row::mb_per_s, get).await?;
        let remote = Loads { bucket: remote, ..self.clone() };
        let get = async |side| remote.transfer(side, false, &large, 0..1, &plan).await;
        let group =
            format!("get an object of {mib} MiB; the library reads over the network, as S3 clients do");
        let remote_gets = self.compare(&group, VERSUS_REMOTE_LIBRARY, Row::mb_per_s, get).await?;
        free().await?;
        Ok([puts, gets, remote_gets].concat())
    }

    async fn measure_small(&self) -> anyhow::Result<Vec<Row>> {
        let clients = self.plan.clients;
        let new_sets = || {
            let run = rand::random::<u64>();
            let set = |n| ObjectSet {
                prefix: format!("work/small-{run:x}/{n}/"),
                block: random_bytes(SMALL_OBJECT_BYTES, n),
                blocks: 1,
            };
            (0..u64::from(clients)).map(set).collect::<Vec<_>>()
        };
        let group = |verb| format!("{verb} objects of {SMALL_OBJECT_BYTES} B, {clients} at a time");
        let put = async |side| self.transfer(side, true, &new_sets(), 0..u64::MAX, self.plan).await;
        let puts = self.compare(&group("put"), VERSUS_LIBRARY, Row::ops_per_s, put).await?;
        let sets = new_sets();
        self.transfer(Side::Measured, true, &sets, 0..OBJECTS_READ, &LoadPlan::until_done(clients)).await?;
        let get = async |side| self.transfer(side, false, &sets, (0..OBJECTS_READ).cycle(), self.plan).await;
        let gets = self.compare(&group("get"), VERSUS_LIBRARY, Row::ops_per_s, get).await?;
        Ok([puts, gets].concat())
    }

    async fn measure_listing(&self, keys: u64) -> anyhow::Result<Vec<Row>> {
        let filler = |n| EmptyPutWorker {
            bucket: self.bucket.clone(),
            key_numbers: (n..keys).step_by(CONCURRENT_PUTS as usize),
        };
        let plan = LoadPlan::until_done(1);
        measure_load(&plan, (0..CONCURRENT_PUTS).map(filler).collect()).await?;
        let list = async |side| measure_load(&plan, vec![Lister::new(self.access(side).await?, keys)]).await;
        // The pages of the two sides differ in length, so whole listings are compared.
        let group = format!("pages of a listing of {keys} keys, which is complete and sorted");
        let pages = self.compare(&group, VERSUS_LIBRARY, |row| 1.0 / row.seconds, list).await?;
        let metadata = async |side| match side {
            Side::Baseline => self.measure_metadata().await,
            Side::Measured => {
                let lister = Lister::new(self.access(side).await?, keys);
                tokio::select! {
                    row = self.measure_metadata() => row,
                    Err(error) = lister.repeat() => Err(error),
                }
            }
        };
        let group = format!("create, look up and remove files, {} at a time", self.plan.clients);
        let with_quiet = self.compare(&group, VERSUS_IDLE, Row::ops_per_s, &metadata).await?;
        // Listings keep about one core busy. Any slowdown beyond that is due to the masters.
        let beside_work = async |side| {
            let _running = matches!(side, Side::Baseline).then(keep_a_thread_busy);
            metadata(side).await
        };
        let group = format!("{group}, while other work takes a core");
        Ok([pages, with_quiet, self.compare(&group, VERSUS_BUSY_THREAD, Row::ops_per_s, beside_work).await?]
            .concat())
    }

    async fn measure_metadata(&self) -> anyhow::Result<Row> {
        let client = self.bucket.client();
        let mut workers = vec![];
        for n in 0..self.plan.clients {
            let dir = self.path(&format!("work/names/{n}"));
            client.mkdir(&dir, true, 0o755).await?;
            workers.push(MetadataWorker { client: client.clone(), dir, ops_done: 0 });
        }
        measure_load(self.plan, workers).await
    }
}

/// Spins in a new thread until the result is dropped.
fn keep_a_thread_busy() -> Arc<()> {
    let running = Arc::new(());
    let watched = Arc::downgrade(&running);
    std::thread::spawn(move || {
        while watched.strong_count() > 0 {
            std::hint::spin_loop();
        }
    });
    running
}

/// Runs a load with one kind of operation. The row has no names yet.
async fn measure_load(plan: &LoadPlan, workers: Vec<impl crate::load::Worker>) -> anyhow::Result<Row> {
    Ok(run_workers("", &[""], plan, workers).await?.remove(0))
}
