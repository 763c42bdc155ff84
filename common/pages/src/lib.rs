//! The style sheet and HTML components that the dashboard shares with the reports of drills and benchmarks.
//! `maud` escapes all texts.

pub mod chart;
pub mod text;
pub mod units;

use maud::{DOCTYPE, Html, html};

pub const STYLE: &str = include_str!("style.css");

/// A self-contained page, without scripts or external resources.
pub fn report(title: &str, content: &Html) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                header { nav { h1.brand { (title) } } }
                main { (content) }
            }
        }
    };
    escape_direction_controls(&page.into_string())
}

/// Spells out the invisible characters that change the direction of text or end its paragraph. Whole pages pass
/// through here, so that no name can be overlooked.
pub fn escape_direction_controls(page: &str) -> String {
    let mut escaped = String::with_capacity(page.len());
    for c in page.chars() {
        match c {
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                escaped.extend(c.escape_unicode())
            }
            _ => escaped.push(c),
        }
    }
    escaped
}

/// Renders text, with the parts between backquotes as code.
pub fn with_code_spans(text: &str) -> Html {
    html! {
        @for (n, part) in text.split('`').enumerate() {
            @if n % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// A definition list of names and values.
pub fn definition_list(facts: &[(&str, String)]) -> Html {
    html! { dl.facts { @for (name, value) in facts { div { dt { (name) } dd.item { (value) } } } } }
}
