//! `cairn send` and `cairn receive`, and the progress of a transfer.

use crate::args::{Receive, Send};
use crate::files::snapshot::{find_snapshot, open_directory, print_reached, tell};
use crate::support::connect::{run_to_end, with_client};
use crate::support::failures::refusal;
use crate::support::find_cluster::find;
use crate::support::output::{format_bytes, notice, plural, print_as, print_line, printable};
use crate::support::paths::resolve;
use anyhow::{Context, Result, anyhow, ensure};
use client::Client;
use common::wire::health::events::{EventQuery, RESTORED_EVENT};
use indicatif::{ProgressBar, ProgressStyle};
use mirror::{
    Chain, Directory, Error, FrameReader, FrameWriter, Outcome, Progress, ReceiveOptions, Received,
    ResumePoint, Stream,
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
    pub fn new() -> Meter {
        Meter { progress: Progress::default(), began: Instant::now() }
    }

    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Shows the progress until `work` ends, if standard error is a terminal.
    pub async fn show_during<T>(&self, work: impl Future<Output = T>) -> T {
        let style = ProgressStyle::with_template("{msg}, {bytes} {bytes_per_sec}").expect("a fixed template");
        let bar = ProgressBar::no_length().with_style(style);
        let mut work = Box::pin(work);
        loop {
            if let Ok(done) = tokio::time::timeout(REDRAW_INTERVAL, &mut work).await {
                bar.finish_and_clear();
                return done;
            }
            // Until the first record, `ssh` may be asking a question on the terminal.
            if self.progress.changes() > 0 {
                bar.set_message(plural(self.progress.changes(), "change", "changes"));
                bar.set_position(self.progress.bytes());
            }
        }
    }

    pub fn print(self, received: &Received, json: bool) {
        let changes = self.progress.changes();
        let bytes = self.progress.bytes();
        let took = self.began.elapsed();
        let snapshot = printable(&received.snapshot);
        let diverged = received.diverged.as_deref().map(printable);
        let line = if json {
            let ms = took.as_millis() as u64;
            json!({"snapshot": snapshot, "diverged": diverged, "changes": changes, "bytes": bytes, "ms": ms})
                .to_string()
        } else {
            let changes = plural(changes, "change", "changes");
            let bytes = format_bytes(bytes);
            format!("{snapshot}: {changes}, {bytes} of data, {:.1} s", took.as_secs_f64())
        };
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
    if let Some(base_ns) = from.base.and_then(taken)
        && was_restored_since(&client, base_ns).await?
    {
        notice(format_args!(
            "the masters were restored after the snapshot of --from was taken, so this stream cannot follow one from \
             before the restore; begin a new chain with a full stream"
        ));
    }
    let meter = Meter::new();
    let mut writer = FrameWriter::new(output.try_clone().await?);
    let stream = mirror::send(&directory, from).await.with_context(|| printable(&path))?;
    let header = stream.header.clone();
    let written = meter.show_during(stream.counted(meter.progress()).write(&mut writer));
    mirror::holding(&directory, &header, written).await.with_context(|| printable(&path))?;
    if output.metadata().await?.is_file() {
        output.sync_all().await.context("write the stream")?;
    }
    Ok(())
}

async fn was_restored_since(client: &Client, since_ns: i64) -> Result<bool> {
    let mut query = EventQuery { since_ns, ..EventQuery::default() };
    loop {
        let page = client.admin().events(query).await?;
        let is_found = page.events.iter().any(|event| event.note.code == RESTORED_EVENT);
        if is_found || !page.has_more {
            return Ok(is_found);
        }
        query.after = page.next_after;
    }
}

async fn check(json: bool) -> Result<()> {
    let mut chain = Chain::default();
    let mut needed = None;
    for_each_stream(json, async |stream| {
        let header = &stream.header;
        chain.add(header)?;
        needed.get_or_insert_with(|| match header.base {
            _ if header.position != Default::default() => {
                Some("the interrupted transfer that it resumes".into())
            }
            base => base.map(|_| format!("the snapshot {}", printable(&header.base_name))),
        });
        let received = Received { snapshot: header.goal_name.clone(), diverged: None };
        stream.checked()?.discard().await?;
        Ok(Outcome { received, was_done_before: false })
    })
    .await?;
    if let Some(needed) = needed.flatten() {
        let text = format!("a restore also needs {needed}, which was not checked");
        if json { tell(&text) } else { println!("{text}") }
    }
    Ok(())
}

pub fn receive(args: Receive, cluster: &Option<String>, json: bool) -> Result<()> {
    let Some(dir) = args.dir else { return run_to_end(check(json)) };
    with_client(find(cluster)?, async |client| {
        let path = resolve(&client, &dir).await?;
        if args.position {
            let all = Directory::open(&client, &path, false).await?.snapshots().await?;
            let point = mirror::resume_point(&all);
            let point = point
                .with_context(|| format!("{}: it has no transfer that can be resumed", printable(&path)))?;
            print_as(json, &json!({"position": point.to_string()}), point);
            return Ok(());
        }

        // The masters would refuse only after the directory has been made.
        if client.directory() != b"/" {
            let why = format!(
                "{}: a client that is limited to a directory cannot receive snapshots; use a credential file that was \
                 made without --path",
                printable(&path)
            );
            return Err(refusal(client::Code::NoRight, why));
        }
        receive_all(&client, &path, args.discard_changes, json).await
    })
}

/// Succeeds only if the directory equals the snapshot of the last stream.
async fn receive_all(client: &Client, path: &[u8], discards_changes: bool, json: bool) -> Result<()> {
    let mut skipped = None;
    for_each_stream(json, async |stream| {
        let goal = stream.header.goal;
        let is_full = stream.header.base.is_none();
        let mut directory = Directory::open(client, path, is_full).await.map_err(anyhow::Error::from);
        if !is_full {
            let base = printable(&stream.header.base_name);
            directory = directory.context(format!("the stream needs a directory that has received {base}"));
        }
        let directory = directory?.telling(tell);
        let outcome = mirror::receive(&directory, stream, ReceiveOptions::new(discards_changes)).await;
        let outcome = outcome.with_context(|| printable(path))?;
        skipped = outcome.was_done_before.then_some((directory, goal));
        Ok(outcome)
    })
    .await?;
    let Some((directory, goal)) = skipped else { return Ok(()) };
    let reached = mirror::require_reached(&directory, goal, discards_changes).await;
    if let Some(reached) = reached.with_context(|| printable(path))? {
        if json {
            Meter::new().print(&reached, json);
        } else {
            print_reached(path, "was rolled back, and equals its snapshot", &reached, json);
        }
    }
    Ok(())
}

/// Works on the streams of standard input, one after another.
async fn for_each_stream(json: bool, mut work: impl AsyncFnMut(Stream<'_>) -> Result<Outcome>) -> Result<()> {
    let mut reader = FrameReader::new(async_file(std::io::stdin())?);
    loop {
        let stream = Stream::read(&mut reader).await?;
        let meter = Meter::new();
        let stream = stream.counted(meter.progress());
        let name = printable(&stream.header.goal_name);
        let outcome = meter.show_during(work(stream)).await.map_err(|error| {
            match error.downcast_ref().map(Error::reason) {
                Some(Error::Frame(_)) => anyhow!("{error:#}; use a good copy of the stream of {name}"),
                _ => error,
            }
        })?;
        match (outcome.was_done_before, json) {
            (false, _) => meter.print(&outcome.received, json),
            (true, true) => Meter::new().print(&outcome.received, json),
            (true, false) => {
                print_line(format_args!("{}: already received", printable(&outcome.received.snapshot)))
            }
        }
        if !reader.has_more().await? {
            return Ok(());
        }
        reader.restart();
    }
}
