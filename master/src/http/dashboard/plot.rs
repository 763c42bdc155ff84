//! Plots of the last hour, as SVG. The texts around them are HTML, so that they keep their size on each screen.

use super::text::{number, whole};
use maud::{Markup, html};

/// Width and height in the plot's own units. The page stretches it.
const SIZE: (f64, f64) = (300.0, 100.0);

/// A line: its name, and its values, of which the first is the latest. `None` makes a gap.
pub type Line<'a> = (&'a str, Vec<Option<f64>>);

/// The end of an axis for values up to this one: 1, 2 or 5 times a power of ten.
fn end_of_axis(most: f64) -> f64 {
    let power = 10f64.powi(most.max(1.0).log10().floor() as i32);
    [1.0, 2.0, 5.0].map(|step| step * power).into_iter().find(|end| *end >= most).unwrap_or(10.0 * power)
}

/// The points of a line between gaps.
fn points(values: &[Option<f64>], end: f64) -> Vec<String> {
    let (width, height) = SIZE;
    let step = width / (values.len().max(2) - 1) as f64;
    let point = |(n, value): (usize, &Option<f64>)| {
        value.map(|value| format!("{:.1},{:.1}", width - n as f64 * step, height * (1.0 - value / end)))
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

/// A plot of lines with the same unit.
pub fn plot(title: &str, unit: &str, lines: &[Line]) -> Markup {
    let all = lines.iter().flat_map(|(_, values)| values).flatten();
    let end = end_of_axis(all.fold(0.0, |most: f64, value| most.max(*value)));
    let (width, height) = SIZE;
    let latest = |values: &[Option<f64>]| values.first().copied().flatten().map_or("–".into(), number);
    let class = |n: usize| format!("line{n}");
    html! {
        figure {
            figcaption {
                strong { (title) } " "
                @for (n, (name, values)) in lines.iter().enumerate() {
                    span class=(class(n)) { (name) " " b { (latest(values)) } " " (unit) } " "
                }
            }
            div.plot {
                span.top { (whole(end as u64)) }
                span.bottom { "0" }
                svg viewBox=(format!("0 0 {width} {height}")) preserveAspectRatio="none" role="img" aria-label=(title) {
                    @for y in [0.0, height / 2.0, height] {
                        line.grid x1="0" x2=(width) y1=(y) y2=(y) {}
                    }
                    @for (n, (_, values)) in lines.iter().enumerate() {
                        @for part in points(values, end) { polyline class=(class(n)) points=(part) {} }
                    }
                }
                span.then { "1 h ago" }
                span.now { "now" }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_axis_ends_at_a_round_number() {
        assert_eq!(
            [0.0, 0.3, 1.0, 1.1, 4.0, 51.0, 100.0].map(end_of_axis),
            [1.0, 1.0, 1.0, 2.0, 5.0, 100.0, 100.0]
        );
    }

    #[test]
    fn a_line_has_a_gap_where_nothing_is_known() {
        let values = [Some(1.0), Some(2.0), None, Some(4.0)];
        assert_eq!(points(&values, 4.0), ["300.0,75.0 200.0,50.0", "0.0,0.0 0.0,0.0"]);
        let drawn =
            plot("Data", "MB/s", &[("read", values.into()), ("written", vec![None; 4])]).into_string();
        assert_eq!(drawn.matches("<polyline").count(), 2, "{drawn}");
        assert!(drawn.contains("read <b>1.0</b> MB/s") && drawn.contains("written <b>–</b> MB/s"), "{drawn}");
        assert!(!plot("Data", "", &[("read", vec![Some(0.0)])]).into_string().contains("NaN"));
    }
}
