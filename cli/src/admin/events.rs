//! `cairn admin events`: what has happened to the cluster.

use crate::support::failures::with_remedy;
use crate::support::output::{eprint_line, format_age, local_time, print_json, with_split_times};
use client::Client;
use common::Feature;
use common::frozen_text::ProblemEnd;
use common::wire::health::events::{Event, EventKind, EventQuery};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// Without `--since`, this many events are shown.
const TAIL_COUNT: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for upgraded masters to enable the event log.
const FEATURE_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(client: &Client, since_ns: Option<i64>, follow: bool, json: bool) -> anyhow::Result<()> {
    let last = since_ns.is_none().then_some(TAIL_COUNT);
    let mut query = EventQuery { after: 0, since_ns: since_ns.unwrap_or(0), newest_max: last };
    let show = |events: Vec<Event>| {
        if json {
            events.iter().for_each(|event| print_json(&as_json(event)))
        } else {
            format_events(&events).iter().for_each(|line| println!("{line}"))
        }
    };
    // Ignore a timeout: the masters then refuse the next request and give the reason.
    let _ = tokio::time::timeout(FEATURE_TIMEOUT, client.wait_for_feature(Feature::Events, |_| {})).await;
    show(fetch_all(client, &mut query).await?);
    if !follow {
        return Ok(());
    }
    let mut has_failed = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let found = fetch_all(client, &mut query).await;
        let had_failed = std::mem::replace(&mut has_failed, found.is_err());
        match found {
            Ok(events) => show(events),
            // Keep following through an outage of the masters, and report it only once.
            Err(error @ client::Error::Unknown { .. }) if !had_failed => {
                eprint_line(format_args!("cairn: {:#}", with_remedy(error.into())))
            }
            Err(client::Error::Unknown { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Fetches all pages of events. On success, advances `query` past them.
async fn fetch_all(client: &Client, query: &mut EventQuery) -> client::Result<Vec<Event>> {
    let mut events = vec![];
    let mut next = *query;
    loop {
        let page = client.admin().events(next).await?;
        events.extend(page.events);
        next = EventQuery { after: page.next_after, newest_max: None, ..next };
        if !page.has_more {
            *query = next;
            return Ok(events);
        }
    }
}

/// Formats one line per event. A problem's end is merged into the line of its start, if both are present.
fn format_events(events: &[Event]) -> Vec<String> {
    let mut lines: Vec<String> = vec![];
    let mut open = BTreeMap::<_, Vec<(usize, i64)>>::new();
    for Event { wall_ns, note, .. } in events {
        let key = (&note.code, &note.object);
        let is_unseen = note.problem_end() == Some(ProblemEnd::Unseen);
        let kind = if is_unseen { "unknown" } else { note.kind.text() };
        if let EventKind::ProblemBegan(_) = note.kind {
            open.entry(key).or_default().push((lines.len(), *wall_ns));
        }
        match (note.kind == EventKind::ProblemEnded).then(|| open.remove(&key)).flatten() {
            Some(beginnings) => {
                let outcome = if is_unseen { "unknown to a new leader" } else { "ended" };
                for (line, began_ns) in beginnings {
                    let ms = wall_ns.saturating_sub(began_ns).max(0) as u64 / 1_000_000;
                    lines[line] += &format!("; {outcome} after {}", format_age(ms));
                }
            }
            None => lines.push(format!("{}  {kind:<8}  {note}", local_time(*wall_ns))),
        }
    }
    lines
}

fn as_json(Event { number, wall_ns, note }: &Event) -> serde_json::Value {
    let known = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    with_split_times(
        json!({"number": number, "time_ns": wall_ns, "kind": note.kind.text(), "code": note.code,
        "object": known(&note.object), "actor": known(&note.actor), "from": known(&note.actor_addr), "text": note.text}),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::Severity;
    use common::wire::health::events::EventNote;

    #[test]
    fn the_end_of_a_problem_stands_in_the_line_of_its_beginning() {
        let began = EventKind::ProblemBegan(Severity::Warning);
        let story = [
            (EventKind::ProblemEnded, "s9"),
            (began, "s1"),
            (began, "s2"),
            (EventKind::ProblemEnded, "s1"),
            (began, "s1"),
        ];
        let event = |(n, (kind, object)): (i64, _)| Event {
            number: n as u64,
            wall_ns: n * 1_000_000_000,
            note: EventNote::new(kind, "DOWN", object, object),
        };
        let lines = format_events(&Vec::from_iter((0..).zip(story).map(event)));
        let ends: Vec<&str> = lines.iter().map(|line| &line[31..]).collect();
        assert_eq!(ends, ["s9", "s1 (DOWN); ended after 2 s", "s2 (DOWN)", "s1 (DOWN)"]);
    }

    #[test]
    fn a_problem_that_a_new_leader_does_not_see_is_not_called_ended() {
        let event = |kind, text: &str| Event {
            number: 1,
            wall_ns: 0,
            note: EventNote::new(kind, "SLOW", "s1", text),
        };
        let events = [
            event(EventKind::ProblemBegan(Severity::Warning), "s1 is slow"),
            event(EventKind::ProblemEnded, "the new leader does not see SLOW for s1"),
        ];
        for shown in [&events[..], &events[1..]] {
            let text = format_events(shown).concat();
            assert!(text.contains("unknown") && !text.contains("ended"), "{text}");
        }
    }
}
