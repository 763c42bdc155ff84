//! Chooses what a result is compared with. The limits of this machine say something only about a cluster
//! whose stores are all on it. On other clusters, a stream is divided among the stores, and a durable write
//! is compared with a lookup, which crosses the same network and waits for no disk.

use crate::limits::MachineLimits;
use crate::load::Row;
use crate::workloads::{DURABLE_WRITE, FIRST_READ, HOT_READ, LARGE_WRITE};
use client::{Client, Config};
use common_pages::text::{counted, number};
use common_pages::units::format_micros;
use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Instant;

const TIMED_LOOKUPS: usize = 21;

/// The cluster as it is before the loads.
pub(crate) struct ClusterFacts {
    /// The cluster's id, and its numbers of servers, stores and hosts.
    pub description: String,
    /// The replication of the directory in which the loads run.
    pub replicas: u8,
    /// Whether all stores are on this machine.
    pub is_local: bool,
    stores: u64,
    /// The median time of a lookup.
    lookup_us: f64,
}

impl ClusterFacts {
    pub async fn fetch(config: &Config) -> anyhow::Result<ClusterFacts> {
        let client = Client::connect(config.clone()).await?;
        let mut stores = client.admin().stores().await?;
        stores.retain(|store| store.up);
        let servers = BTreeSet::from_iter(stores.iter().map(|store| store.server));
        let hosts = BTreeSet::from_iter(stores.iter().map(|store| store.addr.ip()));
        let masters = client.admin().status().await?.masters.len();
        let description = format!(
            "{}: {}, {} with {} on {}",
            client.cluster_id(),
            counted(masters as u64, "master", "masters"),
            counted(servers.len() as u64, "chunkserver", "chunkservers"),
            counted(stores.len() as u64, "store", "stores"),
            counted(hosts.len() as u64, "host", "hosts")
        );

        let mut times: Vec<f64> = vec![];
        for _ in 0..TIMED_LOOKUPS {
            let began = Instant::now();
            client.lookup(client.directory()).await?;
            times.push(began.elapsed().as_secs_f64() * 1e6);
        }
        common::cold::sort_by(&mut times, f64::total_cmp);

        let policy = client.admin().policy(client.directory()).await?;
        client.close().await;
        Ok(ClusterFacts {
            description,
            replicas: policy.replication.unwrap_or(common::limits::REPLICATION_DEFAULT),
            // A socket can only be bound to an address of this machine.
            is_local: hosts.iter().all(|host| UdpSocket::bind((*host, 0)).is_ok()),
            stores: stores.len().max(1) as u64,
            lookup_us: times[TIMED_LOOKUPS / 2],
        })
    }

    pub fn replicas_text(&self) -> String {
        counted(u64::from(self.replicas), "replica", "replicas")
    }
}

/// A result beside its yardstick.
pub(crate) struct Share {
    /// For JSON: the ratio, and the fixed name of the yardstick.
    pub ratio: Option<(f64, &'static str)>,
    pub text: String,
}

/// A result that has a yardstick. Streams are in MB/s, and the median of small writes in microseconds.
#[derive(Clone, Copy)]
enum Figure {
    Put(f64),
    FirstRead(f64),
    HotRead(f64),
    DurableWrite(f64),
}

pub(crate) struct Yardstick {
    cluster: ClusterFacts,
    limits: Option<MachineLimits>,
}

impl Yardstick {
    pub fn new(cluster: ClusterFacts, limits: Option<MachineLimits>) -> Yardstick {
        Yardstick { limits: limits.filter(|_| cluster.is_local), cluster }
    }

    pub fn cluster(&self) -> &str {
        &self.cluster.description
    }

    /// The limits of this machine, if they are those of the cluster.
    pub fn limits(&self) -> Option<&MachineLimits> {
        self.limits.as_ref()
    }

    pub fn note(&self) -> String {
        match &self.limits {
            Some(limits) => format!(
                "All stores are on this machine. Its limits were measured in the same run, without Cairn, \
                 with a file of {} MiB on one disk.",
                limits.file_mib
            ),
            None => "The cluster has stores on other hosts, so this machine's disk is no yardstick. \
                     Compare a stream with this client's link, and a store's part of it with its disk."
                .into(),
        }
    }

    pub fn share(&self, row: &Row) -> Option<Share> {
        if let Some((ratio, of)) = row.baseline_ratio {
            return Some(Share { ratio: row.baseline_ratio, text: format!("{ratio:.2} x {of}") });
        }
        let figure = match (row.load_name.split(' ').next()?, row.name.as_str()) {
            ("put", LARGE_WRITE) => Figure::Put(row.mb_per_s()),
            ("get", FIRST_READ) => Figure::FirstRead(row.mb_per_s()),
            ("get", HOT_READ) => Figure::HotRead(row.mb_per_s()),
            ("append", _) | ("random", DURABLE_WRITE) => Figure::DurableWrite(row.latency_us(0.5)),
            _ => return None,
        };
        Some(self.compare(figure))
    }

    fn compare(&self, figure: Figure) -> Share {
        let Some(limits) = &self.limits else { return self.compare_across_hosts(figure) };
        let percent = |mbs: f64, limit: f64, name: &'static str, what: &str| Share {
            ratio: Some((mbs / limit, name)),
            text: format!("{:.0} % of {limit:.0} MB/s, {what}", 100.0 * mbs / limit),
        };
        match figure {
            Figure::Put(mbs) => {
                let name = match self.cluster.replicas {
                    3 => "a direct write, a third of it",
                    _ => "a direct write, divided by the replicas",
                };
                let what = format!("at which one disk writes {}", self.cluster.replicas_text());
                percent(mbs, limits.write_mbs / f64::from(self.cluster.replicas), name, &what)
            }
            Figure::FirstRead(mbs) => {
                percent(mbs, limits.read_mbs, "a direct read", "at which one disk reads")
            }
            Figure::HotRead(mbs) => percent(mbs, limits.tcp_mbs, "loopback TCP", "the speed of loopback TCP"),
            Figure::DurableWrite(us) => {
                multiple(us, limits.dsync_us, "a 4 KiB O_DSYNC write (p50)", "one synced write to the disk")
            }
        }
    }

    fn compare_across_hosts(&self, figure: Figure) -> Share {
        let cluster = &self.cluster;
        let stream = |mbs: f64, replicas: u8| {
            format!(
                "{:.2} Gbit/s at this client, and on average {} MB/s per store on {}",
                mbs * 8.0 / 1e3,
                number(mbs * f64::from(replicas) / cluster.stores as f64),
                counted(cluster.stores, "store", "stores")
            )
        };
        match figure {
            Figure::Put(mbs) => {
                let text = format!("{}, with {}", stream(mbs, cluster.replicas), cluster.replicas_text());
                Share { ratio: None, text }
            }
            Figure::FirstRead(mbs) | Figure::HotRead(mbs) => Share { ratio: None, text: stream(mbs, 1) },
            Figure::DurableWrite(us) => {
                multiple(us, cluster.lookup_us, "a lookup (p50)", "one lookup at the masters")
            }
        }
    }
}

fn multiple(us: f64, base_us: f64, name: &'static str, what: &str) -> Share {
    let ratio = us / base_us;
    let text = format!("the median takes {ratio:.1} times the {} of {what}", format_micros(base_us));
    Share { ratio: Some((ratio, name)), text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_disk_is_a_yardstick_only_for_local_stores() {
        let limits = MachineLimits {
            file_mib: 8,
            write_mbs: 400.0,
            rewrite_mbs: 1.0,
            read_mbs: 1.0,
            tcp_mbs: 1.0,
            memcpy_mbs: 1.0,
            dsync_us: 100.0,
        };
        let text = |is_local: bool, figure: Figure| {
            let cluster = ClusterFacts {
                description: String::new(),
                replicas: 2,
                is_local,
                stores: 4,
                lookup_us: 500.0,
            };
            Yardstick::new(cluster, Some(limits)).compare(figure).text
        };
        assert_eq!(text(true, Figure::Put(100.0)), "50 % of 200 MB/s, at which one disk writes 2 replicas");
        assert_eq!(
            text(false, Figure::Put(100.0)),
            "0.80 Gbit/s at this client, and on average 50 MB/s per store on 4 stores, with 2 replicas"
        );
        assert!(text(true, Figure::DurableWrite(1000.0)).contains("10.0 times the 100 µs"));
        assert!(text(false, Figure::DurableWrite(1000.0)).contains("2.0 times the 500 µs"));
    }
}
