//! Searches for holes in the rules for clients that are limited to a directory. Two worlds are the same
//! within the client's root, and differ outside in names, lengths and attributes. Random requests of the
//! client must get the same answers in both, so it sees nothing outside, in whatever way an answer might show
//! it. They must leave the outside as it is. And where they concern only what a plain walk down from the root
//! finds, they must get the answer that a client with access to everything gets.
//!
//! `REQUESTS` is the number of requests, `SEED` that of the first run. A failure prints the shortest sequence
//! of steps that was found for it.

mod changes;
mod objects;
mod requests;
mod source;
mod world;

use crate::driver::{Queries, image};
use changes::Change;
use common::wire::client_master::{ChangedFiles, MasterReply, MasterRequest, Mutation};
use common::{ClientId, Code, FileId, Refusal};
use master_core::{Answer, ClientScope};
use source::{Ids, Next, Source};
use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use world::{Seen, World};

/// Requests in one run. The next run begins with new worlds.
const RUN: u64 = 400;

#[test]
fn a_limited_client_sees_and_changes_nothing_outside_and_is_not_refused_inside() {
    let number = |name: &str, usual: u64| std::env::var(name).map_or(usual, |n| n.parse().expect("a number"));
    let first = number("SEED", 1);
    let runs = number("REQUESTS", 3000).div_ceil(RUN);
    // After this many failures, the search ends.
    let mut failures = 0;
    let most = number("FAILURES", 3);
    for seed in first..first + runs {
        let mut steps = plan(seed);
        if let Err(failure) = repeat(&mut steps, false) {
            let requests = (seed - first) * RUN + failure.requests;
            println!("\nSEED={seed} fails at request {requests}: {}", failure.about);
            let (steps, failure) = shorten(steps, failure);
            println!("\nSEED={seed}, shortened to {} steps:", steps.len());
            println!("{}\n{}", failure.steps.join("\n"), failure.about);
            failures += 1;
            if failures == most {
                break;
            }
        }
    }
    assert_eq!(failures, 0, "first seed {first}, {runs} runs");
}

#[derive(Clone)]
struct Step {
    seed: u64,
    is_request: bool,
    /// What was chosen the first time, and the next ids before and after it.
    picks: Vec<u64>,
    ids: (Next, Next),
}

fn plan(seed: u64) -> Vec<Step> {
    let step = |n: u64| {
        let seed = (seed << 32 | n).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        // Others fill the root first, and then change something after every 20 requests.
        let is_request = n > 60 && n % 25 < 20;
        Step { seed, is_request, picks: vec![], ids: Default::default() }
    };
    (0..60 + RUN * 25 / 20).map(step).collect()
}

struct Failure {
    /// The number of the step.
    at: usize,
    about: String,
    requests: u64,
    /// What was done until then.
    steps: Vec<String>,
}

fn repeat(steps: &mut [Step], again: bool) -> Result<(), Failure> {
    let mut run = Run::new();
    for at in 0..steps.len() {
        let made = catch_unwind(AssertUnwindSafe(|| {
            run.step(&mut steps[at], again)?;
            if at + 1 == steps.len() { run.compare_outside() } else { Ok(()) }
        }));
        let panicked = |about: Box<dyn Any + Send>| match about.downcast::<String>() {
            Ok(about) => Err(format!("the state machine panics: {about}")),
            Err(_) => Err("the state machine panics".into()),
        };
        if let Err(about) = made.unwrap_or_else(panicked) {
            let requests = steps[..=at].iter().filter(|step| step.is_request).count() as u64;
            return Err(Failure { at, about, requests, steps: run.steps });
        }
    }
    Ok(())
}

/// What differs, without the numbers: which check has failed, and the text before the first difference.
fn kind(about: &str) -> String {
    let mut lines = about.lines();
    let mut next = || lines.next().unwrap_or_default().chars().filter(|c| !c.is_ascii_digit());
    let check = next();
    let a = next();
    let b = next();
    let same: Vec<char> = a.zip(b).take_while(|(a, b)| a == b).map(|(a, _)| a).collect();
    check.chain(same[same.len().saturating_sub(12)..].iter().copied()).collect()
}

/// Leaves steps out as long as the same check fails in the same way.
fn shorten(mut steps: Vec<Step>, mut failure: Failure) -> (Vec<Step>, Failure) {
    steps.truncate(failure.at + 1);
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut at = 0;
        while at < steps.len() {
            let mut fewer = [&steps[..at], &steps[(at + size).min(steps.len())..]].concat();
            match repeat(&mut fewer, true) {
                Err(now) if kind(&now.about) == kind(&failure.about) => {
                    fewer.truncate(now.at + 1);
                    steps = fewer;
                    failure = now;
                }
                _ => at += size,
            }
        }
        size /= 2;
    }
    (steps, failure)
}

struct Run {
    worlds: [World; 2],
    by: ClientScope,
    seen: Seen,
    ids: Ids,
    steps: Vec<String>,
    /// The outside of one of the worlds before the latest requests.
    outside: Option<Outside>,
    /// In which world the outside is compared next.
    which: usize,
}

struct Outside {
    seen: Seen,
    next: Next,
    clock_ns: u64,
    facts: BTreeMap<String, Vec<String>>,
}

impl Run {
    fn new() -> Run {
        let (a, by) = World::new(0);
        let (b, _) = World::new(1);
        let ids = Ids::after(a.next());
        let seen = a.see(by.root, &Seen::default());
        Run { worlds: [a, b], by, seen, ids, steps: vec![], outside: None, which: 0 }
    }

    fn step(&mut self, step: &mut Step, again: bool) -> Result<(), String> {
        let now = self.worlds[0].next();
        let choices = again.then(|| source::Replay { picks: step.picks.clone(), ids: &self.ids });
        let mut source = Source::new(step.seed, &self.worlds[0], &self.seen, now, choices);
        if step.is_request {
            let request = requests::request(&mut source);
            let is_inside = source.is_inside;
            let picks = source.picks;
            if !again {
                step.picks = picks;
            }
            self.request(&request, is_inside)?;
        } else {
            let change = changes::choose(&mut source, self.by.root);
            if !again {
                step.picks = source.picks;
            }
            self.compare_outside()?;
            if let Some(change) = change {
                self.steps.push(format!("others: {}", readable(&format!("{change:?}"))));
                change.make(&mut self.worlds, self.by.root);
                if matches!(change, Change::MoveOut { .. } | Change::Undelete { .. })
                    && self.has_roots_outside()
                {
                    self.seen.doubt_nameless(&self.worlds[0]);
                }
                self.seen = self.worlds[0].see(self.by.root, &self.seen);
                self.compare_inside()?;
            }
        }
        let after = self.worlds[0].next();
        if after != self.worlds[1].next() {
            return Err("the test has given different numbers of ids".into());
        }
        if !again {
            step.ids = (now, after);
        }
        self.ids.add(step.ids, (now, after));
        Ok(())
    }

    /// Whether a directory to which another client was limited lies outside, perhaps since now.
    fn has_roots_outside(&self) -> bool {
        let below = self.worlds[0].walk(self.by.root, None);
        self.worlds[0].roots.iter().any(|root| below.iter().all(|attr| attr.file != *root))
    }

    /// The worlds are the same within the root. If not, this test has made a mistake, or an earlier request
    /// has.
    fn compare_inside(&self) -> Result<(), String> {
        let [a, b] = &self.worlds;
        for id in self.seen.all.iter().chain(&self.seen.in_snapshots) {
            let a = a.facts(*id);
            let b = b.facts(*id);
            if a != b {
                return Err(differ(&format!("the worlds differ inside, at {id}"), &a, &b));
            }
        }
        Ok(())
    }

    fn compare_outside(&mut self) -> Result<(), String> {
        let Some(Outside { seen, next, clock_ns, facts }) = self.outside.take() else { return Ok(()) };
        let now = self.worlds[self.which].outside(&seen, next, clock_ns);
        self.which = 1 - self.which;
        for name in facts.keys().chain(now.keys()) {
            let [a, b] = [&facts, &now].map(|facts| facts.get(name).cloned().unwrap_or_default());
            if a != b {
                return Err(differ(&format!("the client has changed {name}, which is outside"), &a, &b));
            }
        }
        Ok(())
    }

    fn request(&mut self, request: &MasterRequest, is_inside: bool) -> Result<(), String> {
        if self.outside.is_none() {
            let world = &self.worlds[self.which];
            let seen = self.seen.clone();
            let next = world.next();
            let clock_ns = world.clock_ns;
            let facts = world.outside(&seen, next, clock_ns);
            self.outside = Some(Outside { seen, next, clock_ns, facts });
        }
        let by = Some(&self.by);
        let mut copy = self.worlds[0].clone();
        let [a, b] = &mut self.worlds;
        let answer = a.ask(by, request);
        let other = b.ask(by, request);
        let shown = readable(&format!("{request:?}"));
        self.steps.push(format!("client: {shown}\n    -> {}", readable(&format!("{answer:?}"))));
        if answer != other {
            return Err(differ(
                "the client sees in which world it is",
                &[format!("{answer:?}")],
                &[format!("{other:?}")],
            ));
        }
        if !requests::may_be_sent(request) {
            return match code(&answer) {
                Some(Code::NoRight) => Ok(()),
                _ => Err("a limited client may not send this".into()),
            };
        }
        let expected = self.expected(&mut copy, request).map(|expected| self.certain(expected));
        let is_change = matches!(request, MasterRequest::Mutate { .. });
        if is_inside && expected.as_ref().is_some_and(|expected| *expected != self.certain(answer.clone())) {
            let expected = [format!("{:?}", expected.expect("just seen"))];
            return Err(differ(
                "this is inside, and a client with access to everything gets another answer",
                &[format!("{answer:?}")],
                &expected,
            ));
        }
        if is_change {
            if let Ok(MasterReply::AttrAndChunk { attr, .. }) = &answer
                && matches!(request, MasterRequest::Mutate { mutation: Mutation::CreateUnnamed { .. }, .. })
            {
                self.seen.nameless.insert(attr.file);
            } else if is_inside && expected.is_some() {
                let world = &self.worlds[0];
                let changed = |world: &World| world.state.changed_by_others(ClientId(99), 0);
                // The trash contains the path that the client has used, from its root on.
                let is_from_root = shown.contains(": \"/");
                if !is_from_root && image(&world.state) != image(&copy.state)
                    || changed(world) != changed(&copy)
                {
                    return Err(
                        "this is inside, and has another effect than the same change by others".into()
                    );
                }
            }
            self.seen = self.worlds[0].see(self.by.root, &self.seen);
        }
        Ok(())
    }

    /// The answer of a client with access to everything, without what lies outside. `None` if that is not
    /// known.
    fn expected(&self, copy: &mut World, request: &MasterRequest) -> Option<Answer<MasterReply>> {
        let seen = &self.seen;
        Some(match request {
            // What may be visible or not counts for the page.
            MasterRequest::Trash { .. } if !seen.unclear.is_empty() => return None,
            MasterRequest::Trash { limit, .. } => {
                let mut inside = copy.trash_within(seen);
                inside.truncate(*limit as usize);
                self.certain(Ok(MasterReply::Trash(inside)))
            }
            MasterRequest::Snapshots { after, limit } => {
                let mut all = copy.state.list_snapshots(*after, 1000);
                all.retain(|snapshot| {
                    copy.state.lookup().stat(&snapshot.path).is_ok_and(|attr| seen.has(attr.file))
                });
                all.truncate(*limit as usize);
                self.certain(Ok(MasterReply::Snapshots(all)))
            }
            MasterRequest::Quotas { after, limit } => {
                let all = copy.ask(None, &MasterRequest::Quotas { after: *after, limit: 1000 });
                let Ok(MasterReply::Quotas(mut all)) = all else { panic!("{all:?}") };
                all.retain(|quota| seen.has(quota.directory));
                all.truncate(*limit as usize);
                Ok(MasterReply::Quotas(all))
            }
            MasterRequest::ChangedByOthers { client, since_ns } => {
                let ChangedFiles { until_ns, files } = copy.state.changed_by_others(*client, *since_ns);
                let files = files.map(|files| files.into_iter().filter(|(id, _)| seen.has(*id)));
                Ok(MasterReply::ChangedByOthers(ChangedFiles {
                    until_ns,
                    files: files.map(Iterator::collect),
                }))
            }
            MasterRequest::Mutate { mutation: Mutation::Undelete { path, .. }, .. } => {
                // The client does not learn of paths outside, and cannot use them either.
                let is_below = seen.path.is_some_and(|root| path.starts_with(root.as_bytes()));
                let answer = copy.ask(None, request);
                match &answer {
                    Ok(MasterReply::Attr(attr)) if is_below && seen.has(attr.file) => answer,
                    _ => return None,
                }
            }
            // As long as a snapshot needs the last chunk, the client must have the primary seal it.
            MasterRequest::Mutate {
                mutation: Mutation::AddChunk { file, declare: Some(_), .. } | Mutation::Publish { file, .. },
                ..
            } if copy
                .chunks(*file)
                .last()
                .is_some_and(|last| copy.state.contents().snapshot_needs(*last)) =>
            {
                return None;
            }
            _ => copy.ask(None, request),
        })
    }

    /// An answer without what a limited client may see in another way, or may see or not.
    fn certain(&self, mut answer: Answer<MasterReply>) -> Answer<MasterReply> {
        // The directory of another client is remembered after it was deleted.
        let is_clear = |id: FileId| !self.seen.unclear.contains(&id) && !self.worlds[0].roots.contains(&id);
        match &mut answer {
            Ok(MasterReply::Trash(entries)) => {
                entries.retain(|entry| is_clear(entry.file));
                // The path that it had can lie outside by now.
                entries.iter_mut().for_each(|entry| entry.path.clear());
            }
            Ok(MasterReply::ChangedByOthers(ChangedFiles { files: Some(files), .. })) => {
                files.retain(|(file, _)| is_clear(*file));
            }
            // Of two paths to the same name, a refusal can name either.
            Ok(MasterReply::Refused { about, .. }) | Err(Refusal { about, .. }) => about.clear(),
            // Other snapshots can need the same chunks.
            Ok(MasterReply::Snapshots(all)) => all.iter_mut().for_each(|one| {
                one.chunks = 0;
                one.bytes = 0;
            }),
            _ => {}
        }
        answer
    }
}

fn code(answer: &Answer<MasterReply>) -> Option<Code> {
    match answer {
        Err(Refusal { code, .. }) | Ok(MasterReply::Refused { code, .. }) => Some(*code),
        Ok(_) => None,
    }
}

fn differ(about: &str, a: &[String], b: &[String]) -> String {
    let pairs = (0..a.len().max(b.len())).map(|n| [a, b].map(|facts| facts.get(n).map_or("", |fact| fact)));
    let lines = pairs.filter(|[a, b]| a != b).map(|[a, b]| format!("\n  {}\n  {}", readable(a), readable(b)));
    format!("=> {about}:{}", lines.collect::<String>())
}

/// Shows lists of bytes as text.
fn readable(debug: &str) -> String {
    let mut shown = String::new();
    let mut rest = debug;
    while let Some((before, after)) = rest.split_once('[') {
        let (list, end) = after.split_once(']').expect("brackets come in pairs");
        let bytes: Option<Vec<u8>> = list.split(", ").map(|n| n.parse().ok()).collect();
        let is_text = |bytes: &Vec<u8>| bytes.iter().all(|byte| (b' '..=b'~').contains(byte));
        shown.push_str(before);
        match bytes.filter(is_text) {
            Some(bytes) => {
                shown.push_str(&format!("{:?}", String::from_utf8_lossy(&bytes)));
                rest = end;
            }
            None => {
                shown.push('[');
                rest = after;
            }
        }
    }
    shown + rest
}
