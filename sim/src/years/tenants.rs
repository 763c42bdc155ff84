//! Tenants with quotas share a cluster in which all quotas fit twice. One of them deletes a single file, and
//! the others write and delete as much as they can. No tenant may cause another's trash to be purged or its
//! writes to be refused, and the accounts must add up to the chunks.

use super::cluster::Cluster;
use common::limits::{CHUNK_BYTES_MAX, ORPHAN_UNEXTENDED_FULL_MS};
use common::wire::client_master::{Mutation, Quota};
use common::{ChunkHandle, FileId, Span};
use master_core::{Command, RULES};
use rand::RngExt;
use rand::rngs::StdRng;

const ROUNDS: usize = 12;
/// The size of the smallest disk, and of the largest file, in bytes.
const CAPACITY_MIN: u64 = 1 << 30;
const FILE_BYTES_MAX: u64 = 16 << 20;
/// Stores delete chunks, and report their use, within this time.
const USAGE_REPORT_DELAY: Span = Span::from_ms(5000);

pub fn run(cluster: &mut Cluster, rng: &mut StdRng) {
    cluster.apply(Command::Rules { number: RULES });
    for server in 0..rng.random_range(3..5) {
        let factor = if server == 0 { 1 } else { rng.random_range(1..4) };
        cluster.add_disk(server, format!("rack-{server}"), factor * CAPACITY_MIN);
    }
    let tenants: Vec<String> = (0..rng.random_range(2..5)).map(|number| format!("/{number}")).collect();
    // A disk has at most one replica of each chunk, so only the smallest disk limits the quotas.
    let quota = (CAPACITY_MIN - 2 * CHUNK_BYTES_MAX) / 2 / tenants.len() as u64 - FILE_BYTES_MAX;
    for path in &tenants {
        cluster.mkdir(path);
        cluster.mutate(Mutation::SetQuota {
            path: path.clone().into(),
            quota: Quota { entries: None, bytes: Some(quota) },
        });
    }
    let kept = fill_quota(cluster, rng, &tenants[0], quota)[0];
    cluster.move_to_trash(kept);
    for _ in 0..ROUNDS {
        let busy = tenants[1..]
            .iter()
            .flat_map(|tenant| fill_quota(cluster, rng, tenant, quota))
            .collect::<Vec<_>>();
        check_accounts(cluster);
        busy.into_iter().for_each(|handle| cluster.move_to_trash(handle));
        cluster.run_for(Span::from_ms(ORPHAN_UNEXTENDED_FULL_MS + 1));
        cluster.reclaim();
        cluster.run_for(USAGE_REPORT_DELAY);
        assert!(
            cluster.state.storage().chunk(kept).is_some(),
            "others have pushed out the trash of {}",
            tenants[0]
        );
        check_accounts(cluster);
    }
    cluster.state.check();
}

/// Stores files in an empty directory, as many as its quota allows.
fn fill_quota(cluster: &mut Cluster, rng: &mut StdRng, tenant: &str, quota: u64) -> Vec<ChunkHandle> {
    let mut files = vec![];
    let mut bytes = 0;
    while bytes + FILE_BYTES_MAX < quota {
        let length = rng.random_range(FILE_BYTES_MAX / 4..=FILE_BYTES_MAX);
        files.push(cluster.state.storage().next_chunk());
        assert!(cluster.add_file(tenant, length), "{tenant} is refused with {bytes} of {quota} bytes");
        bytes += length;
    }
    files
}

fn check_accounts(cluster: &Cluster) {
    let page = cluster.state.trees().accounts(None, FileId(0), u32::MAX, cluster.state.clock_ns());
    let all = page.cluster.expect("the first page has them");
    let of_quotas: u64 = page.quotas.iter().map(|quota| quota.accounts.files + quota.accounts.trash).sum();
    let chunks: u64 = cluster.files().map(|handle| cluster.length(handle)).sum();
    assert_eq!([all.files + all.trash, of_quotas], [chunks; 2], "the accounts differ from the chunks");
}
