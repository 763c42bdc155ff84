//! Files with an S3 key, in the form that a shell reads.

use anyhow::Context;
use ops::shell::word;
use rand::distr::{Alphanumeric, SampleString};
use std::io::Read;
use std::path::Path;

const ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET: &str = "AWS_SECRET_ACCESS_KEY";
/// No more of a file is read.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// An access key ID with its secret access key.
pub struct Pair {
    pub id: String,
    pub secret: String,
}

impl Pair {
    /// A new one. It has the usual lengths, which some programs insist on, and needs no escaping in URLs.
    pub fn random() -> Pair {
        let text = |len| Alphanumeric.sample_string(&mut rand::rng(), len);
        Pair { id: format!("CRN{}", text(17).to_ascii_uppercase()), secret: text(40) }
    }

    /// The one in a file.
    pub fn read(path: &Path) -> anyhow::Result<Pair> {
        Pair::parse(&read(path)?).with_context(|| path.display().to_string())
    }

    pub fn parse(text: &str) -> anyhow::Result<Pair> {
        let value = |name| value_of(text, name).with_context(|| format!("needs a line {name}=VALUE"));
        Ok(Pair { id: value(ID)?, secret: value(SECRET)? })
    }

    /// The lines of its file.
    pub fn text(&self) -> String {
        line(ID, &self.id) + &line(SECRET, &self.secret)
    }
}

/// The text of a file.
pub fn read(path: &Path) -> anyhow::Result<String> {
    let mut text = String::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
    read.with_context(|| format!("read {}", path.display()))?;
    Ok(text)
}

/// The line that exports a variable.
pub fn line(name: &str, value: &str) -> String {
    format!("export {name}={}\n", word(value))
}

/// The value that the last line for a variable gives it, unless only a shell could compute that.
pub fn value_of(text: &str, name: &str) -> Option<String> {
    let mut lines = text.lines().map(|line| line.trim().trim_start_matches("export ").trim_start()).rev();
    let mut chars = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?.chars();
    let (mut value, mut quote) = (String::new(), None);
    while let Some(c) = chars.next() {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (Some('\''), c) => value.push(c),
            (_, '$' | '`') | (Some(_), '\\') => return None,
            (None, '\'' | '"') => quote = Some(c),
            (None, '\\') => value.push(chars.next()?),
            (None, ' ' | '\t' | ';') => break,
            (_, c) => value.push(c),
        }
    }
    (quote.is_none() && !value.is_empty()).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_a_shell_reads_them_or_not_at_all() {
        for value in ["plain", "a/b+c=", "it's $x \"y\" \\", "http://[::1]:9000"] {
            assert_eq!(value_of(&line("A", value), "A").as_deref(), Some(value));
        }
        assert_eq!(value_of("A=1\r\n  export  A=\"2\" # note\r\nAB=3\n#A=4", "A").as_deref(), Some("2"));
        for bad in ["", "A=", "A=$B", "A=\"$B\"", "A=`b`", "A='open", "A=x\\"] {
            assert_eq!(value_of(bad, "A"), None, "{bad}");
        }
    }
}
