//! Sizes, ages and names as people read them, in the output of commands and on the dashboard.

/// A number of bytes with a unit.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{bytes} B") } else { format!("{value:.1} {}", UNITS[unit]) }
}

/// A time in the largest unit that fits: `90 s`, `5 min`, `3 h`, `2 days`.
pub fn format_age(ms: u64) -> String {
    match ms / 1000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Whether a character is a control character, ends a line, or overrides the direction of what follows.
pub(crate) fn disturbs_line(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// A name for display. It is escaped if it is not UTF-8, or could break or reverse its line.
pub fn printable(name: &[u8]) -> String {
    let text = String::from_utf8_lossy(name);
    let clean = !text.contains(char::REPLACEMENT_CHARACTER) && !text.chars().any(disturbs_line);
    if clean { text.into_owned() } else { format!("{}", name.escape_ascii()) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn ages_have_a_fitting_unit() {
        let ages = [0, 119_999, 120_000, 7_200_000, 86_400_000 * 3].map(super::format_age);
        assert_eq!(ages, ["0 s", "119 s", "2 min", "2 h", "3 days"]);
    }

    #[test]
    fn sizes_are_short() {
        assert_eq!(super::format_bytes(0), "0 B");
        assert_eq!(super::format_bytes(1536), "1.5 KiB");
    }
}
