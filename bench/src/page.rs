//! Writes the results as an HTML page, with a table and two plots for each measurement. The page loads
//! nothing from elsewhere.

use crate::limits::Limits;
use crate::load::{Row, SLOT};
use crate::report::{QUANTILES, cpu_of_gib, machine, megabytes, share};
use anyhow::anyhow;
use plotters::coord::ranged1d::{KeyPointHint, Ranged};
use plotters::prelude::*;
use std::fmt::Write;
use std::ops::Range;

/// Size of a plot in pixels.
const PLOT: (u32, u32) = (560, 300);
const STYLE: &str = "body{font:15px/1.4 sans-serif;max-width:1200px;margin:2em auto;padding:0 1em;color:#222}\
table{border-collapse:collapse;margin:.5em 0}td,th{padding:.2em .8em;text-align:right;border-bottom:1px solid #ddd}\
td:first-child,th:first-child{text-align:left}svg{max-width:100%;height:auto}";
/// The highest percentile in the plots, as a number of nines: 99.999.
const NINES: f64 = 5.0;

/// Renders the page.
pub(crate) fn render(rows: &[Row], limits: &Limits) -> anyhow::Result<String> {
    let mut page = String::new();
    write!(page, "<!doctype html><html lang=en><meta charset=utf-8><title>cairn bench</title>")?;
    write!(page, "<style>{STYLE}</style><h1>cairn bench</h1><h2>This machine, in the same run</h2><table>")?;
    for (name, value) in machine(limits) {
        write!(page, "<tr><td>{name}<td>{value:.0}")?;
    }
    write!(page, "</table>")?;
    for group in rows.chunk_by(|a, b| a.group == b.group) {
        write!(page, "<h2>{}</h2>", escape(&group[0].group))?;
        table(&mut page, group, limits)?;
        page.push_str(&plot("latency, us, by percentile", |builder| latencies(builder, group))?);
        page.push_str(&plot("operations a second, by seconds", |builder| progress(builder, group))?);
    }
    page.push_str("</html>\n");
    Ok(page)
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

fn table(page: &mut String, rows: &[Row], limits: &Limits) -> std::fmt::Result {
    write!(page, "<table><tr><th><th>MB/s<th>op/s")?;
    for (title, _) in QUANTILES {
        write!(page, "<th>{title}")?;
    }
    write!(page, "<th>CPU s/GiB<th>CPU us/op<th>taken by the host<th>of the limit")?;
    for r in rows {
        write!(page, "<tr><td>{}<td>{}<td>{:.0}", escape(&r.name), megabytes(r), r.ops())?;
        for (_, quantile) in QUANTILES {
            write!(page, "<td>{:.0}", r.at(quantile))?;
        }
        write!(page, "<td>{}<td>{:.1}", cpu_of_gib(r), r.cpu_per_op())?;
        write!(page, "<td>{:.0} %<td>", 100.0 * r.steal)?;
        if let Some((share, of)) = share(r, limits) {
            write!(page, "{share:.2} x {of}")?;
        }
    }
    write!(page, "</table>")
}

/// An axis of percentiles on which each further nine takes the same space: 0, 90, 99, 99.9.
struct Nines;

impl Ranged for Nines {
    type FormatOption = plotters::coord::ranged1d::NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        from + ((to - from) as f64 * value / NINES) as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, _: Hint) -> Vec<f64> {
        (0..=NINES as u32).map(f64::from).collect()
    }

    fn range(&self) -> Range<f64> {
        0.0..NINES
    }
}

impl plotters::coord::ranged1d::ValueFormatter<f64> for Nines {
    fn format_ext(&self, value: &f64) -> String {
        let digits = (*value as usize).saturating_sub(2);
        format!("{:.digits$}", 100.0 - 100.0 / 10f64.powf(*value))
    }
}

type Drawn = Result<(), DrawingAreaErrorKind<std::io::Error>>;

/// The SVG of a plot with this caption.
fn plot(caption: &str, draw: impl FnOnce(&mut ChartBuilder<SVGBackend>) -> Drawn) -> anyhow::Result<String> {
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, PLOT).into_drawing_area();
        let mut builder = ChartBuilder::on(&area);
        builder.caption(caption, ("sans-serif", 15)).margin(10).x_label_area_size(30).y_label_area_size(65);
        draw(&mut builder).and_then(|()| area.present()).map_err(|error| anyhow!("draw a plot: {error}"))?;
    }
    Ok(svg)
}

/// Plots latencies by percentile.
fn latencies(builder: &mut ChartBuilder<SVGBackend>, rows: &[Row]) -> Drawn {
    let highest = rows.iter().map(|r| r.at(1.0)).fold(10.0, f64::max);
    let mut chart = builder.build_cartesian_2d(Nines, (1.0..highest * 1.2).log_scale())?;
    chart.configure_mesh().light_line_style(TRANSPARENT).draw()?;
    for (n, row) in rows.iter().enumerate() {
        let color = Palette99::pick(n).to_rgba();
        let steps = (0..=100).map(|i| f64::from(i) * NINES / 100.0);
        let points = steps.map(|nines| (nines, row.at(1.0 - 10f64.powf(-nines)).max(1.0)));
        let line = chart.draw_series(LineSeries::new(points, color.stroke_width(2)))?;
        line.label(&row.name).legend(move |(x, y)| PathElement::new([(x, y), (x + 15, y)], color));
    }
    chart.configure_series_labels().position(SeriesLabelPosition::UpperLeft).border_style(BLACK).draw()
}

/// Plots operations per second over time, where a stall shows as a gap.
fn progress(builder: &mut ChartBuilder<SVGBackend>, rows: &[Row]) -> Drawn {
    let rate = |n: u32| f64::from(n) / SLOT.as_secs_f64();
    let time = |slot: usize| slot as f64 * SLOT.as_secs_f64();
    let most = rows.iter().flat_map(|r| &r.slots).copied().max().unwrap_or(1);
    let last = rows.iter().map(|r| r.slots.len()).max().unwrap_or(1);
    let mut chart = builder.build_cartesian_2d(0.0..time(last.max(1)), 0.0..rate(most) * 1.1)?;
    chart.configure_mesh().light_line_style(TRANSPARENT).draw()?;
    for (n, row) in rows.iter().enumerate() {
        let color = Palette99::pick(n).to_rgba();
        let points = row.slots.iter().enumerate().map(|(slot, n)| (time(slot), rate(*n)));
        chart.draw_series(LineSeries::new(points, color.stroke_width(2)))?;
    }
    Ok(())
}
