//! Coded files for tests.

use super::files::seeded;
use client::{Client, Policy};
use common::wire::ChunkConfig;
use ops::erasure;

pub const MIB: usize = 1 << 20;

/// Letters that depend only on the seed.
pub fn letters(len: usize, seed: u64) -> Vec<u8> {
    seeded(len, seed).into_iter().map(|byte| b'a' + byte % 26).collect()
}

/// Makes the directory `/archive`, whose files have chunks of 2 MiB.
pub async fn make_archive(client: &Client) {
    client.mkdir(b"/archive", false, 0o755).await.unwrap();
    let policy = Policy { chunk_bytes: Some(2 * MIB as u64), ..Policy::default() };
    client.admin().set_policy(b"/archive", policy).await.unwrap();
}

/// Has the files of `/archive` coded, and waits for this one. Returns its chunks.
pub async fn code(client: &Client, path: &str) -> Vec<ChunkConfig> {
    erasure::encode_now(client, b"/archive").await.unwrap();
    erasure::wait_until_coded(client, path.as_bytes()).await.unwrap()
}

/// Makes `/archive` with the coded file `f`. Returns its chunks.
pub async fn archive_with(client: &Client, data: &[u8]) -> Vec<ChunkConfig> {
    make_archive(client).await;
    client.write("/archive/f", data).await.unwrap();
    code(client, "/archive/f").await
}
