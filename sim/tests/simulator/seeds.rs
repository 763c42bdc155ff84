//! Chooses the seeds of a test. By default it runs a tenth of its seeds, and with `SEEDS=all`, as in the
//! second tier, all of them. `SEEDS=n` sets their number, and `SEED=s` the first one; alone, it runs only
//! that one.

use std::ops::Range;

pub fn seeds(all: u64) -> Range<u64> {
    let variable = |name| std::env::var(name).ok();
    let number = |text: String| text.parse::<u64>().expect("SEED is a number, and SEEDS a number or `all`");
    let first = variable("SEED").map(number);
    let count = match variable("SEEDS") {
        Some(text) if text == "all" => all,
        Some(text) => number(text),
        None if first.is_some() => 1,
        None => all.div_ceil(10),
    };
    first.unwrap_or(0)..first.unwrap_or(0) + count
}
