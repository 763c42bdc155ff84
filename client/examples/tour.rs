//! A tour of the library: whole files, streams, a shared log, snapshots and errors.
//!
//! Start a cluster with `cairn up`, and run `cargo run -p client --example tour -- ./cairn-data`.
//! The program works in a new directory, which it moves into the trash at the end.

use client::{Client, Code, File};
use tokio::io::{AsyncBufReadExt, BufReader};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = std::env::args().nth(1).ok_or("usage: tour CLUSTER_DIRECTORY_OR_CREDENTIAL_FILE")?;
    let client = Client::open_cluster(cluster).await?;
    // Without `parents`, an existing directory is an error, so the tour cannot touch your files.
    let parents = false;
    client.mkdir(b"/tour", parents, 0o755).await?;

    // `write` replaces a file atomically, and returns when the data is durable.
    client.write("/tour/report", "draft").await?;

    // A snapshot keeps the old contents readable below `.snapshot`.
    client.admin().take_snapshot(b"/tour", b"monday").await?;
    client.write("/tour/report", "final").await?;
    assert_eq!(client.read("/tour/report").await?, b"final");
    assert_eq!(client.read("/tour/.snapshot/monday/report").await?, b"draft");
    client.admin().delete_snapshot(b"/tour", b"monday").await?;

    // Many writers can append to one file without a lock, also from different machines.
    tokio::try_join!(log_steps(&client, "ada"), log_steps(&client, "grace"))?;

    // `File` works with everything that takes tokio's I/O traits.
    let mut lines = BufReader::new(File::open(&client, "/tour/log").await?).lines();
    while let Some(line) = lines.next_line().await? {
        println!("{line}");
    }

    for entry in client.list(b"/tour").await? {
        println!("{:>6} bytes  {}", entry.attr.length, entry.name.escape_ascii());
    }

    // A refusal has a code to match on.
    match client.read("/tour/settings").await {
        Ok(settings) => println!("{} bytes of settings", settings.len()),
        Err(error) if error.code() == Some(Code::NotFound) => println!("no settings; using the defaults"),
        Err(error) => return Err(error.into()),
    }

    let recursive = true;
    client.unlink(b"/tour", recursive).await?;
    client.close().await;
    Ok(())
}

/// Appends three records. Each lands in one piece and exactly once, even if a server fails meanwhile.
async fn log_steps(client: &Client, worker: &str) -> client::Result<()> {
    let mut log = client.appender(b"/tour/log").await?;
    for step in 1..=3 {
        log.append(format!("{worker} has finished step {step}\n").as_bytes()).await?;
    }
    log.close().await
}
