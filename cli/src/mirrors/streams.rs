//! `cairn send` and `cairn receive`, and the progress of a transfer.

use super::signals::Signals;
use crate::args::{Receive, Send};
use crate::files::snapshot::{find_snapshot, open_directory, print_diverged};
use crate::support::connect::{run_to_end, with_client};
use crate::support::find_cluster::find;
use crate::support::output::{format_bytes, notice, plural, print_as, print_line, printable};
use crate::support::paths::resolve;
use anyhow::{Context, Result, anyhow, ensure};
use client::Client;
use indicatif::{ProgressBar, ProgressStyle};
use mirror::{
    Directory, FrameError, FrameReader, FrameWriter, Progress, ReceiveOptions, Received, ResumePoint, Stream,
};
use serde_json::json;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Measures one transfer.
pub struct Meter {
    progress: Progress,
    began: Instant,
}

impl Meter {
    pub fn new(progress: Progress) -> Meter {
        Meter { progress, began: Instant::now() }
    }

    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Shows the progress until `work` ends, if standard error is a terminal.
    pub async fn show_during<T>(&self, work: impl Future<Output = T>) -> T {
        let style = ProgressStyle::with_template("{msg}, {bytes} {bytes_per_sec}").expect("a fixed template");
        let (bar, mut work) = (ProgressBar::no_length().with_style(style), Box::pin(work));
        loop {
            if let Ok(done) = tokio::time::timeout(REDRAW_INTERVAL, &mut work).await {
                bar.finish_and_clear();
                return done;
            }
            bar.set_message(plural(self.progress.changes(), "change", "changes"));
            bar.set_position(self.progress.bytes());
        }
    }

    pub fn print(self, received: &Received, json: bool) {
        let (changes, bytes, took) = (self.progress.changes(), self.progress.bytes(), self.began.elapsed());
        let (snapshot, diverged) =
            (printable(&received.snapshot), received.diverged.as_deref().map(printable));
        let line = if json {
            let ms = took.as_millis() as u64;
            json!({"snapshot": snapshot, "diverged": diverged, "changes": changes, "bytes": bytes, "ms": ms})
                .to_string()
        } else {
            let (changes, bytes) = (plural(changes, "change", "changes"), format_bytes(bytes));
            format!("{snapshot}: {changes}, {bytes} of data, {:.1} s", took.as_secs_f64())
        };
        print_diverged(received);
        print_line(format_args!("{line}"));
    }
}

/// Standard input or output, without the buffers of the standard library.
pub fn async_file(standard: impl AsFd) -> Result<tokio::fs::File> {
    ensure!(!standard.as_fd().is_terminal(), "a stream is not for a terminal: use a file or a pipe");
    Ok(std::fs::File::from(standard.as_fd().try_clone_to_owned()?).into())
}

pub async fn send(client: Client, args: Send) -> Result<()> {
    let output = async_file(std::io::stdout())?;
    let (directory, path) = open_directory(&client, &args.dir).await?;
    let all = directory.snapshots().await?;
    let find = |name: std::ffi::OsString| find_snapshot(&all, &path, &name).map(|snapshot| snapshot.identity);
    let from = match args.snapshot {
        Some(goal) => ResumePoint {
            base: args.from.map(find).transpose()?,
            goal: find(goal)?,
            position: Default::default(),
        },
        None => args.resume.expect("the parser requires a snapshot or a position"),
    };
    let taken = |identity| all.identified(identity).map(|snapshot| snapshot.taken_ns);
    if taken(from.goal).is_some_and(|goal| from.base.and_then(taken) > Some(goal)) {
        notice(format_args!("the snapshot of --from is the later one, so this stream undoes changes"));
    }
    let (meter, mut writer) = (Meter::new(Progress::default()), FrameWriter::new(output.try_clone().await?));
    let stream = mirror::send(&directory, from).await.with_context(|| printable(&path))?;
    meter.show_during(stream.counted(meter.progress()).write(&mut writer)).await?;
    if output.metadata().await?.is_file() {
        output.sync_all().await.context("write the stream")?;
    }
    Ok(())
}

pub fn receive(args: Receive, cluster: &Option<String>, json: bool) -> Result<()> {
    let Some(dir) = args.dir else {
        return run_to_end(for_each_stream(json, async |stream| {
            let checked = Received { snapshot: stream.header.goal_name.clone(), diverged: None };
            stream.checked()?.discard().await.map(|()| checked)
        }));
    };
    with_client(find(cluster)?, async |client| {
        let path = resolve(&client, &dir).await?;
        if args.position {
            let all = Directory::open(&client, &path, false).await?.snapshots().await?;
            let point = mirror::resume_point(&all, false);
            let point = point
                .with_context(|| format!("{}: it has no transfer that can be resumed", printable(&path)))?;
            print_as(json, &json!({"position": point.to_string()}), point);
            return Ok(());
        }
        for_each_stream(json, async |stream| {
            let is_full = stream.header.base.is_none();
            let mut directory = Directory::open(&client, &path, is_full).await;
            if !is_full {
                let base = printable(&stream.header.base_name);
                directory =
                    directory.context(format!("the stream needs a directory that has received {base}"));
            }
            let directory = directory?;
            let received =
                mirror::receive(&directory, stream, ReceiveOptions::new(args.discard_changes)).await;
            received.with_context(|| printable(&path))
        })
        .await
    })
}

/// Works on the streams of standard input, one after another.
async fn for_each_stream(json: bool, work: impl AsyncFn(Stream<'_>) -> Result<Received>) -> Result<()> {
    let mut reader = FrameReader::new(async_file(std::io::stdin())?);
    let signals = Signals::catch()?;
    loop {
        let stream = Stream::read(&mut reader).await?;
        let meter = Meter::new(signals.progress());
        let stream = stream.counted(meter.progress());
        let name = printable(&stream.header.goal_name);
        let received = meter.show_during(work(stream)).await.map_err(|error| {
            if error.is::<FrameError>() {
                anyhow!("{error:#}; use a good copy of the stream of {name}")
            } else {
                error
            }
        });
        meter.print(&received?, json);
        if !reader.has_more().await? {
            return Ok(());
        }
        reader.restart();
    }
}
