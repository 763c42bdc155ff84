//! The looks and the parts that the dashboard shares with the reports of drills and benchmarks. `maud` escapes all texts.

pub mod chart;
pub mod text;

use common::wire::health::Severity;
use common::wire::health::events::{Event, EventKind};
use maud::{DOCTYPE, Markup, PreEscaped, html};

/// The style sheet.
pub const STYLE: &str = include_str!("html/style.css");

/// A page that is one file. Browsers load and run nothing for it.
pub fn report(title: &str, content: &Markup) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) }
                style { (PreEscaped(STYLE)) }
            }
            body {
                header { nav { h1.brand { (title) } } }
                main { (content) }
            }
        }
    };
    page.into_string()
}

/// A text in which commands stand between backquotes.
pub fn with_commands(text: &str) -> Markup {
    html! {
        @for (n, part) in text.split('`').enumerate() {
            @if n % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// Facts, each with its name.
pub fn facts(facts: &[(&str, String)]) -> Markup {
    html! { dl.facts { @for (name, value) in facts { div { dt { (name) } dd.item { (value) } } } } }
}

/// A table of events, in this order.
pub fn events<'a>(events: impl Iterator<Item = &'a Event>) -> Markup {
    let class = |kind| match kind {
        EventKind::Began(Severity::Critical) => "at-risk",
        EventKind::Began(Severity::Warning) | EventKind::Refusal => "reduced",
        EventKind::Ended => "safe",
        EventKind::Cluster | EventKind::Change | EventKind::Access => "",
    };
    html! {
        table.story {
            @for Event { wall_ns, note, .. } in events {
                tr {
                    td.time { (text::time(*wall_ns)) }
                    td.state { span class=(class(note.kind)) { (note.kind.text()) } }
                    td.item { (note.to_string()) }
                }
            }
        }
    }
}
