//! A client that connects during a fault, and writes to one chunk after another. Only the first may cost it
//! a long pause.

use crate::drill::Outcome;
use crate::drill::load::seeded_bytes;
use crate::timeline::Operation;
use anyhow::{Context, ensure};
use client::{Client, Config};
use common::StoreId;
use ops::erasure::chunks;
use std::time::Duration;

const FIRST_WRITE: &str = "first write";
pub(super) const LATER_WRITES: &str = "later writes";
/// The first `OLD_FILES` of the files exist before the fault, and are overwritten.
const OLD_FILES: u64 = 3;
const FILES: u64 = 5;
/// Each write needs packets of the full size.
const FILE_BYTES: usize = 64 << 10;

pub(super) struct Writer {
    config: Config,
    /// How often `write_all` was called. Each call writes other contents.
    passes: u64,
}

impl Writer {
    /// Creates the old files. `primary` is the store in the rack of `config`.
    pub async fn prepare(config: &Config, primary: StoreId) -> anyhow::Result<Writer> {
        let writer = Writer { config: config.clone(), passes: 0 };
        let client = Client::connect(config.clone()).await?;
        for number in 0..OLD_FILES {
            let path = path_of(number);
            client.write(&path, writer.contents(number)).await?;
            let found = chunks(&client, path.as_bytes()).await?.first().map(|chunk| chunk.primary);
            ensure!(found == Some(primary), "the fault would miss {path}, whose primary is not {primary}");
        }
        Ok(writer)
    }

    /// Writes all files, and records the waits. Returns the new client that it has used.
    pub async fn write_all(&mut self, outcome: &mut Outcome) -> anyhow::Result<Client> {
        self.passes += 1;
        let first = Operation::begin(FIRST_WRITE);
        let client = Client::connect(self.config.clone()).await.context("connect a new client")?;
        self.write(&client, 0).await?;
        outcome.add_wait_after_fault(FIRST_WRITE, first.done());

        let mut longest = Duration::ZERO;
        for number in 1..FILES {
            let later = Operation::begin(LATER_WRITES);
            self.write(&client, number).await?;
            longest = longest.max(later.done());
        }
        outcome.add_wait_after_fault(LATER_WRITES, longest);
        Ok(client)
    }

    async fn write(&self, client: &Client, number: u64) -> anyhow::Result<()> {
        let path = path_of(number);
        let data = self.contents(number);
        let done = if number < OLD_FILES {
            client.write_at(path.as_bytes(), 0, &data).await
        } else {
            client.write(&path, &data).await
        };
        done.with_context(|| format!("write {path}"))
    }

    pub async fn verify(&self, client: &Client) -> anyhow::Result<()> {
        for number in 0..FILES {
            let path = path_of(number);
            let found = client.read(&path).await.with_context(|| format!("read {path}"))?;
            ensure!(found == self.contents(number), "{path} is corrupt");
        }
        Ok(())
    }

    fn contents(&self, number: u64) -> Vec<u8> {
        seeded_bytes(self.passes * FILES + number, FILE_BYTES)
    }
}

fn path_of(number: u64) -> String {
    format!("/written-{number}")
}
