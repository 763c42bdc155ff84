//! The sections of a report that only a soak has.

use super::{ENDINGS, Gauge, Summary};
use crate::drill::report::tick_label;
use crate::soak::action::Action;
use common_pages::chart::{Chart, Line, Mark};
use common_pages::text::with_commas;
use maud::{Html, Output, ToHtml, html};

impl ToHtml for Summary {
    fn append_html_to(&self, output: &mut Output) {
        let memory = |gauge| if let Gauge::Memory(group) = gauge { Some(group) } else { None };
        let descriptors = |gauge| if let Gauge::Descriptors(group) = gauge { Some(group) } else { None };
        let space = |gauge| match gauge {
            Gauge::Used => Some("used"),
            Gauge::Capacity => Some("capacity"),
            _ => None,
        };
        output.push(html! {
            @if !self.findings.is_empty() {
                section {
                    h2 { "Findings" }
                    table.story {
                        @for (at, text) in &self.findings {
                            tr { td.time.number { (at.as_secs()) " s" } td.item { (text) } }
                        }
                    }
                }
            }
            section {
                h2 { "Over time" }
                (self.chart("Longest wait of an operation, s", |gauge| (gauge == Gauge::Wait).then_some("highest")))
                (self.chart("Memory of the largest process, MiB", memory))
                (self.chart("Descriptors of the process with the most", descriptors))
                (self.chart("Space of the stores that are up, MiB", space))
                p.note { "Each point is the highest value of " (self.period.as_secs()) " s. The legends have the highest of the run." }
            }
            section {
                h2 { "Faults, procedures and bursts" }
                p.item { "Seed " (self.seed) ": " (self.progress()) "." }
                (self.steps_table())
                p.note {
                    "Declined: Cairn said no, a drain did not end, or an outage ended the step. "
                    "Skipped: the step did not fit the machine, the cluster or the other steps."
                }
            }
            section { h2 { "How often two steps have overlapped" } (self.pairs_table()) }
        });
    }
}

impl Summary {
    fn chart(&self, title: &str, name_of: impl Fn(Gauge) -> Option<&'static str>) -> Chart {
        let points = self.gauges.values().map(|series| series.points.len()).max().unwrap_or(0).max(2);
        let end = self.period * (points as u32 - 1);
        let lines = self.gauges.iter().filter_map(|(gauge, series)| {
            let highest = series.points.iter().flatten().copied().fold(0.0, f64::max);
            let mut values = series.points.clone();
            values.resize(points, None);
            Some(Line { name: name_of(*gauge)?.into(), summary: with_commas(highest.round() as u64), values })
        });
        let marks = self.findings.iter().map(|(at, text)| {
            let at = at.div_duration_f64(end).min(1.0);
            Mark { from: at, to: at, kind: "failure", tooltip: text.clone() }
        });
        Chart {
            title: title.into(),
            lines: lines.collect(),
            marks: marks.collect(),
            ticks: (0..=4).map(|n| tick_label(end * n / 4, end)).collect(),
            is_logarithmic: false,
        }
    }

    fn steps_table(&self) -> Html {
        html! {
            div.pairs { table.files {
                thead { tr { th { "Step" } th { "What happens" } th.number { "Done" } th.number { "Declined" } th.number { "Skipped" } } }
                @for action in Action::ALL {
                    tr {
                        td { (action.name()) }
                        td.item { (action.description()) }
                        @for ending in ENDINGS { td.number { (count_or_nothing(self.steps_of(*action, ending))) } }
                    }
                }
            } }
        }
    }

    fn pairs_table(&self) -> Html {
        html! {
            div.pairs { table.matrix {
                @for (row, action) in Action::ALL.iter().enumerate() {
                    tr {
                        th scope="row" { (action.name()) " " (row + 1) }
                        @for other in &Action::ALL[..=row] {
                            @let count = self.pairs.get(&(*other, *action)).copied().unwrap_or(0);
                            td.seen[count > 0] title={ (action.name()) " and " (other.name()) } { (count_or_nothing(count)) }
                        }
                    }
                }
                tr { th {} @for column in 1..=Action::ALL.len() { th scope="col" { (column) } } }
            } }
        }
    }
}

fn count_or_nothing(count: u64) -> String {
    if count == 0 { String::new() } else { with_commas(count) }
}
