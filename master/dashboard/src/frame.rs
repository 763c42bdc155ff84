//! What all pages share: the document with its navigation, and small components.

use super::query::Query;
use common::wire::health::Severity;
use common_pages::text::time;
use common_pages::{escape_direction_controls, with_code_spans};
use maud::{DOCTYPE, Html, html};

/// Shown to visitors who may not see names of files and clients.
const NAMES_HIDDEN_NOTICE: &str = "Files, events and clients are shown only to root, to the user as which this master runs, and to visitors \
                        with the password. To have one, set `http_token_file` in the master's configuration.";

/// The pages in the navigation bar.
#[derive(Clone, Copy, PartialEq)]
pub enum Tab {
    Overview,
    Servers,
    Tenants,
    Files,
    Events,
    Clients,
}

const TABS: [(Tab, &str); 6] = [
    (Tab::Overview, "/"),
    (Tab::Servers, "/servers"),
    (Tab::Tenants, "/tenants"),
    (Tab::Files, "/files"),
    (Tab::Events, "/events"),
    (Tab::Clients, "/clients"),
];

impl Tab {
    /// The tab to which a path belongs.
    pub fn at(path: &str) -> Option<Tab> {
        let mut all = TABS.into_iter().chain([(Tab::Servers, "/server")]);
        all.find(|(_, own)| *own == path).map(|(tab, _)| tab)
    }

    pub fn title(self) -> &'static str {
        match self {
            Tab::Overview => "Overview",
            Tab::Servers => "Servers",
            Tab::Tenants => "Tenants",
            Tab::Files => "Files",
            Tab::Events => "Events",
            Tab::Clients => "Clients",
        }
    }

    /// Whether only visitors who may see names get the page.
    pub fn needs_names(self) -> bool {
        !matches!(self, Tab::Overview | Tab::Servers)
    }
}

pub fn document(title: &str, tab: Tab, content: &Html) -> String {
    let current = |other: Tab| (tab == other).then_some("page");
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) }
                link rel="icon" href="/dashboard.svg";
                link rel="stylesheet" href="/dashboard.css";
                script src="/dashboard.js" defer {}
                noscript { meta http-equiv="refresh" content="5"; }
            }
            body {
                header {
                    nav {
                        a.brand href="/" { img src="/dashboard.svg" alt=""; "Cairn" }
                        @for (other, path) in TABS {
                            a href=(path) aria-current=[current(other)] { (other.title()) }
                        }
                    }
                }
                main { (content) }
                p #notice role="status" hidden {}
            }
        }
    };
    escape_direction_controls(&page.into_string())
}

pub fn names_hidden_section() -> Html {
    html! { section { p { (with_code_spans(NAMES_HIDDEN_NOTICE)) } } }
}

/// A time in UTC, which the script puts into the browser's time zone.
pub fn local_time(wall_ns: i64) -> Html {
    let exact = chrono::DateTime::from_timestamp_nanos(wall_ns).format("%Y-%m-%dT%H:%M:%SZ").to_string();
    html! { time datetime=(exact) { (time(wall_ns)) } }
}

/// The filter of a list. As a direct part of `main`, it keeps what is typed while the list is refreshed.
pub fn search_form(query: Query, hint: &str, choices: &Html) -> Html {
    html! {
        form role="search" {
            input type="search" name="q" value=(query.field("q")) placeholder=(hint) aria-label=(hint);
            (choices)
            button { "Filter" }
        }
    }
}

/// The class of a severity in the style sheet.
pub fn class_of(severity: Severity) -> &'static str {
    match severity {
        Severity::Warning => "reduced",
        Severity::Critical => "at-risk",
    }
}

/// A bar that shows how full something is.
pub fn usage_bar(used: u64, capacity: u64) -> Html {
    let percent = (used as f64 * 100.0 / capacity.max(1) as f64).min(100.0);
    let text = if used > 0 && percent < 1.0 { "< 1 %".into() } else { format!("{percent:.0} %") };
    let class = if percent >= 85.0 { "bar high" } else { "bar" };
    html! {
        span.fill {
            svg class=(class) viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true" {
                rect width=(format!("{percent:.1}")) height="1" {}
            }
            (text)
        }
    }
}
