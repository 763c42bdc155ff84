//! Charts, as SVG. The texts around them are HTML, so that they keep their size on each screen.

use super::text::{number, with_commas};
use maud::{Output, ToHtml, html};

/// Width and height in the chart's own units. The page stretches it.
const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 100.0;
/// The style sheet has this many colours for lines.
const COLOURS: usize = 6;

#[derive(Clone, Debug, Default)]
pub struct Line {
    /// The label in the legend.
    pub name: String,
    /// A summary value, shown after the name in the legend.
    pub summary: String,
    /// The values from left to right, at equal distances. `None` makes a gap.
    pub values: Vec<Option<f64>>,
}

/// A moment or a period in a chart.
#[derive(Clone, Debug)]
pub struct Mark {
    /// Start position, from 0 at the left edge to 1 at the right.
    pub from: f64,
    /// End position, on the same scale as `from`.
    pub to: f64,
    /// A word such as `failure` or `warning`: its name in the legend, and its class in the style sheet.
    pub kind: &'static str,
    pub tooltip: String,
}

/// Lines with the same unit.
#[derive(Clone, Debug, Default)]
pub struct Chart {
    /// The quantity shown, with its unit.
    pub title: String,
    pub lines: Vec<Line>,
    /// Drawn behind the lines.
    pub marks: Vec<Mark>,
    /// The labels of the horizontal axis, at equal distances from its left end to its right one.
    pub ticks: Vec<String>,
    /// Whether the vertical axis is logarithmic.
    pub is_logarithmic: bool,
}

/// Rounds `most` up to 1, 2 or 5 times a power of ten.
fn end_of_axis(most: f64) -> f64 {
    let power = 10f64.powi(most.max(1.0).log10().floor() as i32);
    [1.0, 2.0, 5.0].map(|step| step * power).into_iter().find(|end| *end >= most).unwrap_or(10.0 * power)
}

/// The points of a line between gaps. `share` is the height of a value, from 0 to 1.
fn points(values: &[Option<f64>], share: impl Fn(f64) -> f64) -> Vec<String> {
    let step = WIDTH / (values.len().max(2) - 1) as f64;
    let point = |(n, value): (usize, &Option<f64>)| {
        value.map(|value| format!("{:.1},{:.1}", n as f64 * step, HEIGHT * (1.0 - share(value))))
    };
    let points: Vec<Option<String>> = values.iter().enumerate().map(point).collect();
    let parts = points.split(Option::is_none).filter(|part| !part.is_empty());
    let text = |part: &[Option<String>]| match part {
        // A line from a point to itself is a dot.
        [Some(only)] => format!("{only} {only}"),
        _ => part.iter().flatten().map(String::as_str).collect::<Vec<_>>().join(" "),
    };
    parts.map(text).collect()
}

/// The corners of the area between a line's points and the horizontal axis.
fn area_below(points: &str) -> String {
    let left = points.split(',').next().unwrap_or_default();
    let right = points.rsplit([' ', ',']).nth(1).unwrap_or_default();
    format!("{left},{HEIGHT} {points} {right},{HEIGHT}")
}

impl Chart {
    /// The values at the lower and the upper end of the vertical axis.
    fn y_range(&self) -> (f64, f64) {
        let all = || self.lines.iter().flat_map(|line| &line.values).flatten().copied();
        let most = all().fold(1.0, f64::max);
        if !self.is_logarithmic {
            return (0.0, end_of_axis(most));
        }
        let low = 10f64.powf(all().fold(most, f64::min).max(1.0).log10().floor());
        (low, 10f64.powf(most.log10().ceil()).max(10.0 * low))
    }
}

impl ToHtml for Chart {
    fn append_html_to(&self, output: &mut Output) {
        let (low, high) = self.y_range();
        let share = |value: f64| {
            if self.is_logarithmic { (value.max(low) / low).ln() / (high / low).ln() } else { value / high }
        };
        let steps = if self.is_logarithmic { (high / low).log10().round() as u32 } else { 2 };
        let class = |n: usize| format!("line{}", n % COLOURS);
        let x = |share: f64| format!("{:.1}", share * WIDTH);

        // Areas are drawn first, so that they cover no line.
        let mut marks: Vec<&Mark> = self.marks.iter().collect();
        common::cold::sort_by_key(&mut marks, |mark| mark.to <= mark.from);
        let mut kinds: Vec<&str> = self.marks.iter().map(|mark| mark.kind).collect();
        common::cold::sort(&mut kinds);
        kinds.dedup();

        output.push(html! {
            figure {
                figcaption {
                    strong { (self.title) } " "
                    @for (n, line) in self.lines.iter().enumerate() {
                        span class=(class(n)) { (line.name) " " b { (line.summary) } } " "
                    }
                    @for kind in kinds { span class={ "mark " (kind) } { (kind) } " " }
                }
                div.plot {
                    span.top { (with_commas(high as u64)) }
                    @if !self.is_logarithmic { span.middle { (number(high / 2.0).trim_end_matches(".0")) } }
                    span.bottom { (with_commas(low as u64)) }
                    svg viewBox=(format!("0 0 {WIDTH} {HEIGHT}")) preserveAspectRatio="none" role="img" aria-label=(self.title) {
                        @for y in (0..=steps).map(|n| format!("{:.1}", HEIGHT * f64::from(n) / f64::from(steps))) {
                            line.grid x1="0" x2=(WIDTH) y1=(y) y2=(y) {}
                        }
                        @for Mark { from, to, kind, tooltip: text } in marks {
                            @if to > from {
                                rect class={ "mark " (kind) } x=(x(*from)) width=(x(to - from)) height=(HEIGHT) { title { (text) } }
                            } @else {
                                line class={ "mark " (kind) } x1=(x(*from)) x2=(x(*from)) y2=(HEIGHT) { title { (text) } }
                            }
                        }
                        @for (n, line) in self.lines.iter().enumerate() {
                            @for part in points(&line.values, share) {
                                polygon class=(class(n)) points=(area_below(&part)) {}
                                polyline class=(class(n)) points=(part) {}
                            }
                        }
                    }
                    div.ticks { @for tick in &self.ticks { span { (tick) } } }
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chart(values: &[Option<f64>], is_logarithmic: bool) -> Chart {
        Chart {
            lines: vec![Line { values: values.into(), ..Line::default() }],
            is_logarithmic,
            ..Chart::default()
        }
    }

    #[test]
    fn an_axis_ends_at_a_round_number() {
        assert_eq!(
            [0.0, 0.3, 1.0, 1.1, 4.0, 51.0, 100.0].map(end_of_axis),
            [1.0, 1.0, 1.0, 2.0, 5.0, 100.0, 100.0]
        );
        assert_eq!(chart(&[Some(30.0), Some(2500.0)], true).y_range(), (10.0, 10_000.0));
        assert_eq!(chart(&[Some(100.0)], true).y_range(), (100.0, 1000.0));
    }

    #[test]
    fn a_line_has_a_gap_where_nothing_is_known() {
        let values = [Some(1.0), Some(2.0), None, None, Some(4.0)];
        assert_eq!(points(&values, |value| value / 4.0), ["0.0,75.0 250.0,50.0", "1000.0,0.0 1000.0,0.0"]);
        assert_eq!(chart(&values, false).to_html().into_string().matches("<polyline").count(), 2);
        for is_logarithmic in [false, true] {
            assert!(!chart(&[Some(0.0)], is_logarithmic).to_html().into_string().contains("NaN"));
        }
    }
}
