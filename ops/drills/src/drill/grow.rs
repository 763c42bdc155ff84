//! An empty chunkserver joins full ones, and the masters move chunks to it.

use super::REPAIR_TIMEOUT;
use super::load::put_blocks;
use anyhow::ensure;
use ops::cluster::{Cluster, Spec};
use std::time::{Duration, Instant};

/// Capacity of each chunkserver in bytes. The files below, of 64 MiB each, fill the cluster.
pub(super) const CAPACITY: u64 = 5 << 30;
const FILES: u64 = 32;
const FILE_BLOCKS: u64 = 64;
/// The stores are balanced when their use differs by less than this, in bytes. The masters stop at a
/// difference of 10 % of the capacity.
const IMBALANCE_BYTES_MAX: u64 = 640 << 20;

/// Fills the cluster, adds a chunkserver, and waits until the stores are balanced.
pub(super) async fn run(
    cluster: &mut Cluster,
    spec: &Spec,
    client: &client::Client,
    round: u32,
) -> anyhow::Result<String> {
    let path = |n| format!("/drill-{round}/grow-{n}").into_bytes();
    for n in 0..FILES {
        put_blocks(client, &path(n), n, FILE_BLOCKS).await?;
    }
    cluster.add_chunkserver(spec, client).await?;
    cluster.wait_until_healthy().await?;
    let began = Instant::now();
    let mut first = None;
    loop {
        let used: Vec<u64> = client.admin().stores().await?.iter().filter(|s| s.up).map(|s| s.used).collect();
        let least = used.iter().min().copied().unwrap_or(0);
        let most = used.iter().max().copied().unwrap_or(0);
        // Usage reaches the masters with a delay, so remember the extremes.
        let known = first.get_or_insert((least, most));
        *known = (least.min(known.0), most.max(known.1));
        if most - least < IMBALANCE_BYTES_MAX && began.elapsed() > Duration::from_secs(4) {
            let [least_before, most_before, least, most] = [known.0, known.1, least, most].map(|b| b >> 20);
            return Ok(format!(
                "used by the emptiest and the fullest store: {least_before} and {most_before} MiB at first, \
                 {least} and {most} MiB after {:.0} s",
                began.elapsed().as_secs_f64()
            ));
        }
        ensure!(began.elapsed() <= REPAIR_TIMEOUT, "it does not converge: {used:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
