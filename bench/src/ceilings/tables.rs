//! Shows the figures as tables, in the terminal and as a page.

use super::figures::{DelayedStream, Figures, Measurement, ThreadCosts};
use super::loads::Load;
use crate::report::{STEAL_WARNING_THRESHOLD, steal_warning};
use maud::html;
use std::collections::BTreeSet;
use std::path::Path;

/// A thread has a row of its own if it takes this share of its process's time. The JSON has all threads.
const SHOWN_SHARE_MIN: f64 = 0.03;

struct Table {
    title: String,
    columns: Vec<&'static str>,
    rows: Vec<(String, Vec<String>)>,
}

impl Table {
    /// Adds a row with a figure of each item, rounded to so many decimal places.
    fn add<T>(&mut self, name: &str, places: usize, items: &[T], figure: impl Fn(&T) -> Option<f64>) {
        let cell = |item: &T| figure(item).map_or("-".to_string(), |value| format!("{value:.places$}"));
        self.rows.push((name.into(), items.iter().map(cell).collect()));
    }

    fn add_process(
        &mut self,
        name: &str,
        load: Load,
        all: &[Measurement],
        costs: fn(&Measurement) -> &ThreadCosts,
    ) {
        self.add(&format!("{name}: CPU us/{}", load.unit()), 1, all, |one| Some(costs(one).total_us()));
        let mut threads = BTreeSet::<&String>::new();
        for process in all.iter().map(costs) {
            let least = SHOWN_SHARE_MIN * process.total_us();
            threads
                .extend(process.by_name().iter().filter(|(_, us)| **us >= least).map(|(thread, _)| thread));
        }
        for thread in threads {
            self.add(&format!("  in {thread}"), 1, all, |one| costs(one).by_name().get(thread).copied());
        }
        let title = format!("{name}: busiest thread is full at, {}", load.speed_unit());
        self.add(&title, 0, all, |one| Some(one.full_at(costs(one).busiest_us())));
    }
}

fn load_table(figures: &Figures, load: Load) -> Table {
    let all = Vec::from_iter(figures.measurements.iter().filter(|one| one.load == load).cloned());
    let columns = all.iter().map(|one| one.setup.name()).collect();
    let mut table = Table { title: load.name().into(), columns, rows: vec![] };
    let unit = load.speed_unit();
    table.add(&format!("measured here, {unit}"), 0, &all, |one| Some(one.speed));
    table.add_process("store", load, &all, |one| &one.store);
    table.add(&format!("store: own thread is full at, {unit}"), 0, &all, |one| {
        Some(one.full_at(one.own_thread_us()))
    });
    table.add("store: share of its own thread, %", 0, &all, |one| Some(100.0 * one.own_thread_share()));
    table.add("store: CPU time over that without lanes", 2, &all, |one| figures.cost_of_lanes(one));
    table.add_process("client", load, &all, |one| &one.client);
    table
}

fn delay_table(all: &[DelayedStream]) -> Option<Table> {
    let title = format!("the library with {} ms more per round trip", all.first()?.delay.as_millis());
    let mut table = Table { title, columns: all.iter().map(|one| one.load.name()).collect(), rows: vec![] };
    table.add("without the delay, MB/s", 0, all, |one| Some(one.undelayed_mb_per_s));
    table.add("with it, MB/s", 0, all, |one| Some(one.mb_per_s));
    table.add("ratio", 2, all, |one| Some(one.ratio()));
    table.add("a connection's send buffer is full at, MB/s", 0, all, |one| {
        Some(one.tcp_send_buffer_bytes as f64 / 1e6 / one.delay.as_secs_f64())
    });
    Some(table)
}

fn tables(figures: &Figures) -> Vec<Table> {
    Load::ALL.into_iter().map(|load| load_table(figures, load)).chain(delay_table(&figures.streams)).collect()
}

fn notes(figures: &Figures) -> Vec<String> {
    let mut notes =
        vec!["\"full at\" is calculated, for enough cores, and disks and links that keep up".to_string()];
    let steal = figures.measurements.iter().map(|one| one.cpu_steal).fold(0.0, f64::max);
    if steal > STEAL_WARNING_THRESHOLD {
        notes.push(steal_warning(steal));
    }
    notes.extend(figures.left_out.iter().map(|part| format!("left out: {part}")));
    notes
}

pub(super) fn print(figures: &Figures) {
    for table in tables(figures) {
        let columns = Vec::from_iter(table.columns.iter().map(|column| format!("{column:>13}")));
        println!("{:<46}{}", table.title, columns.concat());
        for (name, cells) in &table.rows {
            let cells = Vec::from_iter(cells.iter().map(|cell| format!("{cell:>13}")));
            println!("  {name:<44}{}", cells.concat());
        }
        println!();
    }
    println!("{}", notes(figures).join("\n"));
}

pub(super) fn page(figures: &Figures, program: &Path) -> String {
    let cluster = format!("A master and three chunkservers of {}, with TLS", program.display());
    let content = html! {
        (crate::page::about(&cluster))
        @for shown in tables(figures) {
            section {
                h2 { (shown.title) }
                table.servers {
                    thead { tr { th {} @for column in &shown.columns { th.number { (column) } } } }
                    @for (name, cells) in &shown.rows {
                        tr {
                            td.store.whole { (name) }
                            @for (column, cell) in shown.columns.iter().zip(cells) { td.number data-label=(column) { (cell) } }
                        }
                    }
                }
            }
        }
        section { @for note in notes(figures) { p.note { (note) } } }
    };
    common_pages::report("Cairn benchmark of ceilings", &content)
}
