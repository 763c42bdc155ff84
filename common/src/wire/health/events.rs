//! Events: what has happened to a cluster, and who has changed it. The masters keep the last ones.

use super::Severity;
use crate::problem::{ProblemCode, Subject};
use bincode::{Decode, Encode};
use std::fmt;

/// The masters keep this many events.
pub const EVENTS_MAX: usize = 10_000;
/// Maximum length of each text of an event, in bytes.
const TEXT_BYTES_MAX: usize = 500;

/// The code of the event that a master has become the leader.
pub const LEADER_EVENT: &str = "LEADER";
/// The code of the event that the masters have purged trash early.
pub const TRASH_RECLAIMED_EVENT: &str = "TRASH_RECLAIMED";
/// The code of the event that the maintenance of a server has begun or ended.
pub const MAINTENANCE_EVENT: &str = "MAINTENANCE";
/// The code of the event that the masters were restored.
pub const RESTORED_EVENT: &str = "RESTORED";

/// The category of an event, which determines who may see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum EventKind {
    /// A problem has begun, or has become more serious.
    ProblemBegan(Severity),
    /// The problem with the same code and object has ended.
    ProblemEnded,
    /// Another master leads, a store was added, the masters were restored, or they delete trash early.
    Cluster,
    /// Somebody has changed a setting, or destroyed a snapshot or the trash.
    Change,
    /// Somebody has changed who belongs to the cluster. Only administrators see this kind, and `Refusal`.
    Access,
    /// A caller had no right to do something.
    Refusal,
}

impl EventKind {
    /// The kind in one word.
    pub fn text(self) -> &'static str {
        match self {
            EventKind::ProblemBegan(severity) => severity.text(),
            EventKind::ProblemEnded => "ended",
            EventKind::Cluster => "cluster",
            EventKind::Change => "change",
            EventKind::Access => "access",
            EventKind::Refusal => "refusal",
        }
    }
}

/// The description of an event. The leader writes the texts, which contain no control characters.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EventNote {
    pub kind: EventKind,
    /// The code of a problem, or one like `SNAPSHOT_DELETED`.
    pub code: String,
    /// The affected store, master, path or client; empty for the whole cluster.
    pub object: String,
    /// The name of the client or server whose request caused the event. It is empty if no request did.
    pub actor: String,
    /// The actor's address. Only administrators receive it.
    pub actor_addr: String,
    /// The event as a sentence, without the actor's address.
    pub text: String,
}

impl EventNote {
    /// A note without an actor.
    pub fn new(kind: EventKind, code: &str, object: &str, text: &str) -> EventNote {
        EventNote {
            kind,
            code: code.into(),
            object: one_line(object),
            actor: String::new(),
            actor_addr: String::new(),
            text: one_line(text),
        }
    }

    /// The event's problem. `None` for other events, and for problems that only later builds know.
    pub fn problem_code(&self) -> Option<ProblemCode> {
        ProblemCode::from_name(&self.code)
    }

    /// The store, server or directory whose id is the event's object.
    pub fn subject(&self) -> Option<Subject> {
        Subject::parse(&self.object)
    }

    /// Adds the actor and its address, and prefixes the sentence with the actor's name.
    pub fn with_actor(self, actor: &str, from: &str) -> EventNote {
        let actor = one_line(actor);
        let from = one_line(from);
        EventNote { text: format!("{actor} {}", self.text), actor, actor_addr: from, ..self }
    }
}

impl fmt::Display for EventNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.kind, self.actor_addr.as_str()) {
            (EventKind::ProblemBegan(_), _) => write!(f, "{} ({})", self.text, self.code),
            (_, "") => f.write_str(&self.text),
            (_, from) => write!(f, "{} (from {from})", self.text),
        }
    }
}

/// Truncates `text`, and escapes control characters, line separators and bidirectional overrides.
pub fn one_line(text: &str) -> String {
    let mut line = String::new();
    for c in text.chars() {
        if line.len() >= TEXT_BYTES_MAX {
            return line + "…";
        }
        if crate::units::disturbs_line(c) { line.extend(c.escape_default()) } else { line.push(c) }
    }
    line
}

/// A note that the masters have recorded.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Event {
    /// Later events have higher numbers.
    pub number: u64,
    /// The time by the leader's clock, in nanoseconds since 1970.
    pub wall_ns: i64,
    pub note: EventNote,
}

/// Which events a caller asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct EventQuery {
    /// Only events with a higher number.
    pub after: u64,
    /// Only events from this time on, in nanoseconds since 1970.
    pub since_ns: i64,
    /// Return only this many of the latest events.
    pub newest_max: Option<u32>,
}

/// The answer to an `EventQuery`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct EventPage {
    /// The oldest first.
    pub events: Vec<Event>,
    /// The `after` of the next query.
    pub next_after: u64,
    /// Whether more events are available after `next_after`.
    pub has_more: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_begin_a_line_or_make_it_long() {
        let note = EventNote::new(EventKind::Change, "X", "", "deleted /a\nb\u{1b}[2J\u{202e}é")
            .with_actor("e\rve", "::1");
        assert_eq!(note.to_string(), r"e\rve deleted /a\nb\u{1b}[2J\u{202e}é (from ::1)");
        assert!(one_line(&"é".repeat(9000)).len() < TEXT_BYTES_MAX + 16);
    }
}
