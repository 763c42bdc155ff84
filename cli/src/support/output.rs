//! Output of commands, as text or JSON.

pub use common::units::{format_age, format_bytes, printable};

use crate::support::find_cluster::refuses_connections;
use chrono::{DateTime, Local};
use client::resolver::why_unresolved;
use client::{Attr, FileKind};
use serde_json::{Value, json};
use std::io::{IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Like `println!`, but ignores errors, so that output to a full disk does not kill a long-running process.
pub fn print_line(line: std::fmt::Arguments) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Lets the reader of the standard output see its end. The kernel does so only when all threads have ended, and
/// one can be left at a local disk that hangs.
pub fn close_standard_output() -> std::io::Result<()> {
    std::io::stdout().flush()?;
    Ok(nix::unistd::dup2_stdout(std::fs::File::options().write(true).open("/dev/null")?)?)
}

/// Like `eprintln!`, but ignores errors.
pub fn eprint_line(line: std::fmt::Arguments) {
    // In one write, so that lines of several processes do not mix.
    let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Prints a non-fatal message to standard error.
pub fn notice(what: std::fmt::Arguments) {
    // Clears the line, which may contain a progress bar.
    let clear = if std::io::stderr().is_terminal() { "\r\x1b[K" } else { "" };
    eprint_line(format_args!("{clear}cairn: {what}"));
}

/// Reports the parent directories that a command has created, since they may indicate a mistyped path.
pub fn print_created_dirs(dirs: &[String]) {
    if !dirs.is_empty() {
        let what = if dirs.len() == 1 { "directory" } else { "directories" };
        notice(format_args!("made the missing {what} {}", dirs.join(", ")));
    }
}

/// Returns a callback that prints, once, what the command is waiting for and its timeout. The message also
/// says if all masters refuse connections, or none of their names is resolved.
pub fn wait_notifier(config: &client::Config) -> impl Fn(&dyn std::fmt::Display) + Send + Sync + use<> {
    let printed = AtomicBool::new(false);
    let secs = config.deadline.as_secs();
    let masters = config.masters.clone();
    move |what| {
        if printed.swap(true, Ordering::Relaxed) {
            return;
        }
        let is_silent = masters.iter().all(|addr| refuses_connections(addr));
        let why = match masters.iter().map(|addr| why_unresolved(addr)).collect::<Option<Vec<_>>>().as_deref()
        {
            Some([error, ..]) => format!(": {error}"),
            _ if is_silent => ": nothing accepts connections there".into(),
            _ => String::new(),
        };
        notice(format_args!("waiting for {what}, up to {secs} s{why}"));
    }
}

/// The numbers of columns and lines of the terminal to which standard output goes; `None` if it goes
/// elsewhere.
pub fn terminal_size() -> Option<(usize, usize)> {
    let (columns, lines) = terminal_size::terminal_size_of(std::io::stdout())?;
    Some((columns.0.into(), lines.0.into()))
}

/// A number of things: `1 file`, `2 files`.
pub fn plural(count: u64, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

pub fn printable_path(path: &Path) -> String {
    printable(path.as_os_str().as_bytes())
}

fn kind_labels(kind: FileKind) -> (char, &'static str) {
    match kind {
        FileKind::File => ('-', "file"),
        FileKind::Directory => ('d', "directory"),
        FileKind::Symlink => ('l', "symlink"),
        FileKind::Fifo => ('p', "fifo"),
        FileKind::Socket => ('s', "socket"),
        FileKind::CharacterDevice => ('c', "character device"),
        FileKind::BlockDevice => ('b', "block device"),
    }
}

/// The type and permissions, like `drwxr-xr-x`.
pub fn format_mode(attr: &Attr) -> String {
    let (kind, _) = kind_labels(attr.kind);
    let bit = |i: u32, c: char| if attr.mode & (1 << i) != 0 { c } else { '-' };
    let bits: String = (0..9).rev().map(|i| bit(i, ['x', 'w', 'r'][(i % 3) as usize])).collect();
    format!("{kind}{bits}")
}

/// The time of this machine, in nanoseconds since 1970.
pub fn now_ns() -> i64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as i64
}

/// Nanoseconds since 1970 as a date and time in UTC.
pub fn format_time(ns: i64) -> String {
    DateTime::from_timestamp_nanos(ns).format("%Y-%m-%d %H:%M:%S").to_string()
}

/// Formats nanoseconds since 1970 in the local time zone, as ls(1) does.
pub fn local_time(ns: i64) -> String {
    DateTime::from_timestamp_nanos(ns).with_timezone(&Local).format("%Y-%m-%d %H:%M:%S").to_string()
}

pub fn attr_json(path: &[u8], attr: &Attr) -> Value {
    with_split_times(json!({
        "path": String::from_utf8_lossy(path),
        "path_bytes": bytes_unless_utf8(path),
        "id": attr.file.0,
        "kind": kind_labels(attr.kind).1,
        "mode": attr.mode,
        "uid": attr.uid,
        "gid": attr.gid,
        "mtime_ns": attr.mtime_ns,
        "ctime_ns": attr.ctime_ns,
        "links": attr.links,
        "length": attr.length,
        "count": attr.count,
        "open": attr.open.is_some(),
        "target": (!attr.target.is_empty()).then(|| String::from_utf8_lossy(&attr.target)),
    }))
}

/// The path as bytes, if it is not UTF-8.
pub fn bytes_unless_utf8(path: &[u8]) -> Option<&[u8]> {
    std::str::from_utf8(path).is_err().then_some(path)
}

/// Adds `X_seconds` and `X_nanoseconds` for each field `X_ns`, because JSON parsers that use doubles round
/// numbers as large as `X_ns` (RFC 8259, section 6).
pub fn with_split_times(mut value: Value) -> Value {
    let time = |(key, ns): (&String, &Value)| Some((key.strip_suffix("_ns")?.to_owned(), ns.as_i64()?));
    let times: Vec<_> = value.as_object().into_iter().flatten().filter_map(time).collect();
    for (name, ns) in times {
        value[format!("{name}_seconds")] = ns.div_euclid(NANOS_PER_SECOND).into();
        value[format!("{name}_nanoseconds")] = ns.rem_euclid(NANOS_PER_SECOND).into();
    }
    value
}

/// Prints a result in the form that the user has chosen: as a line of JSON, or as text.
pub fn print_as(json: bool, value: &Value, text: impl std::fmt::Display) {
    if json { print_json(value) } else { println!("{text}") }
}

pub fn print_json(value: &Value) {
    println!("{value}");
}

#[cfg(test)]
mod tests {
    #[test]
    fn dates_are_right() {
        assert_eq!(super::format_time(-1), "1969-12-31 23:59:59");
        assert_eq!(super::format_time(0), "1970-01-01 00:00:00");
        assert_eq!(super::format_time(951_782_400_000_000_000), "2000-02-29 00:00:00");
        assert_eq!(super::format_time(1_795_362_625_000_000_000), "2026-11-22 15:50:25");
    }

    #[test]
    fn times_are_exact_for_programs_that_count_in_doubles() {
        let value =
            super::with_split_times(serde_json::json!({"a_ns": 1_700_000_000_123_456_789i64, "b_ns": -1}));
        assert_eq!(value["a_seconds"], 1_700_000_000);
        assert_eq!(value["a_nanoseconds"], 123_456_789);
        assert_eq!((&value["b_seconds"], &value["b_nanoseconds"]), (&(-1).into(), &999_999_999.into()));
        assert_eq!(value["b_ns"], -1);
    }
}
