//! `cairn drill`.

use crate::args;
use crate::support::connect::runtime;
use crate::support::output::print_as;
use ops::drill::{DRILLS, Drill};

pub fn run(args: args::Drill, json: bool) -> anyhow::Result<()> {
    args.life.end_with_parent()?;
    let chosen: Vec<&'static Drill> = match args.name.as_str() {
        "list" => {
            for drill in DRILLS {
                let (name, what) = (drill.name, drill.description);
                print_as(
                    json,
                    &serde_json::json!({"name": name, "what": what}),
                    format!("{name:<16} {what}"),
                );
            }
            return Ok(());
        }
        "all" => DRILLS.iter().filter(|drill| drill.in_all()).collect(),
        one => vec![Drill::named(one)?],
    };
    if chosen.iter().any(|drill| drill.needs_network()) {
        ops::net::enter_namespace()?;
    }
    let dir = args.dir.unwrap_or_else(std::env::temp_dir);
    let binary = std::env::current_exe()?;
    // Servers live only as long as the thread that starts them. That is the main thread, which runs the
    // drill.
    let runtime = runtime()?;
    let mut outcomes = vec![];
    for drill in chosen {
        let outcome =
            runtime.block_on(ops::drill::run(drill, args.repeats, &dir, args.file_system, &binary))?;
        match json {
            true => println!("{}", outcome.json()),
            false => print!("{}", outcome.text()),
        }
        outcomes.push(outcome);
    }
    args.table.map_or(Ok(()), |path| ops::drill::write_table(&path, &outcomes))
}
