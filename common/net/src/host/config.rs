//! Parsing of the servers' configuration files.

use serde::de::{DeserializeOwned, Deserializer, Error, Visitor};
use std::path::Path;

/// A number of bytes: 4096, 500M, 1.5GiB; units are powers of 1024.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let refused = || "a number of bytes is written like 4096, 500M or 1.5GiB".to_owned();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let unit = text[end..].trim_start().to_ascii_uppercase();
    let power = match unit.as_str() {
        "" | "B" => 0,
        "K" | "KB" | "KI" | "KIB" => 1,
        "M" | "MB" | "MI" | "MIB" => 2,
        "G" | "GB" | "GI" | "GIB" => 3,
        "T" | "TB" | "TI" | "TIB" => 4,
        "P" | "PB" | "PI" | "PIB" => 5,
        _ => return Err(refused()),
    };
    let factor = 1u64 << (10 * power);
    let too_many = || "no file system has room for so many bytes".to_owned();
    match text[..end].split_once('.') {
        Some(_) if power == 0 => Err(refused()),
        Some(_) => {
            let number: f64 = text[..end].parse().map_err(|_| refused())?;
            let bytes = number * factor as f64;
            if bytes < u64::MAX as f64 { Ok(bytes as u64) } else { Err(too_many()) }
        }
        None => {
            let number: u64 = text[..end].parse().map_err(|_| refused())?;
            number.checked_mul(factor).ok_or_else(too_many)
        }
    }
}

/// Deserializes a number of bytes, which can also be a text with a unit.
pub fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    struct Bytes;

    impl Visitor<'_> for Bytes {
        type Value = u64;

        fn expecting(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
            f.write_str("a number of bytes, such as 4096 or \"100GiB\"")
        }

        fn visit_u64<E: Error>(self, bytes: u64) -> Result<u64, E> {
            Ok(bytes)
        }

        fn visit_i64<E: Error>(self, bytes: i64) -> Result<u64, E> {
            bytes.try_into().map_err(|_| E::custom("a number of bytes cannot be negative"))
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
            parse_bytes(text).map_err(E::custom)
        }
    }

    deserializer.deserialize_any(Bytes)
}

/// Parses a configuration.
///
/// # Errors
/// The text names the line, and shows it with quotes if they are missing.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| {
        let line = error.span().and_then(|span| {
            let start = text.get(..span.start)?.rfind('\n').map_or(0, |end| end + 1);
            text[start..].lines().next()
        });
        match line.and_then(with_quotes) {
            Some(line) => format!("{}\nAdd quotes: {line}", error.to_string().trim_end()),
            None => error.to_string(),
        }
    })
}

/// The line with its values quoted, if that turns it into valid TOML.
fn with_quotes(line: &str) -> Option<String> {
    let is_toml = |line: &str| line.parse::<toml::Table>().is_ok();
    let (key, value) = line.split_once('=')?;
    let value = value.split('#').next()?.trim();
    if is_toml(line) || value.contains(['"', '\'', '{']) || !value.contains(char::is_alphanumeric) {
        return None;
    }
    let quoted = |value: &str| format!("\"{}\"", value.trim());
    let value = match value.strip_prefix('[').and_then(|list| list.strip_suffix(']')) {
        Some(list) => format!("[{}]", list.split(',').map(quoted).collect::<Vec<_>>().join(", ")),
        None => quoted(value),
    };
    Some(format!("{} = {value}", key.trim())).filter(|line| is_toml(line))
}

/// Refuses a path that only a shell would expand. `resolved` is its literal meaning: if that exists, a server
/// may already use it.
///
/// # Errors
/// The text names the key, and says what to write.
pub fn check_path(key: &str, typed: &Path, resolved: &Path) -> Result<(), String> {
    let text = typed.to_string_lossy();
    let needs_shell = text.starts_with('~') || text.split('/').any(|name| name.starts_with('$'));
    if needs_shell && !resolved.exists() {
        Err(format!("{key}: `~` and variables are not expanded in {text:?}. Write the full path"))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_quotes_are_shown() {
        let error = |text: &str| parse::<toml::Table>(text).unwrap_err();
        for (typed, meant) in [
            ("listen = 10.0.0.4:7000", r#"listen = "10.0.0.4:7000""#),
            ("a = 1\ndir = /srv/cairn # the disk\n", r#"dir = "/srv/cairn""#),
            ("masters = [10.0.0.1:7000, m2:7000]", r#"masters = ["10.0.0.1:7000", "m2:7000"]"#),
            ("capacity_bytes = 100GiB", r#"capacity_bytes = "100GiB""#),
        ] {
            assert!(error(typed).ends_with(&format!("\nAdd quotes: {meant}")), "{}", error(typed));
        }
        for other in ["masters = [", "rack = \"r1", "port = 1\nport = 2", "rack ="] {
            assert!(!error(other).contains("Add quotes"), "{}", error(other));
        }
    }

    #[test]
    fn paths_for_a_shell_are_refused_unless_they_are_in_use() {
        let check = |typed: &str, resolved: &str| check_path("dir", Path::new(typed), Path::new(resolved));
        for typed in ["~/cairn/m", "~ann/m", "$HOME/m", "/home/${USER}/m"] {
            assert!(check(typed, "/no/such/path").unwrap_err().contains(typed));
            assert_eq!(check(typed, "/"), Ok(()));
        }
        assert_eq!(check("/srv/a~b/c$", "/no/such/path"), Ok(()));
    }
}
