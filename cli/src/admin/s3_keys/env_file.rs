//! Files with an S3 key, in the form that a shell reads, or in that of the credentials file of AWS.

use anyhow::{Context, ensure};
use ops::shell::shell_quote;
use rand::distr::{Alphanumeric, SampleString};
use std::io::Read;
use std::path::Path;

const KEY_ID_VAR: &str = "AWS_ACCESS_KEY_ID";
const SECRET_VAR: &str = "AWS_SECRET_ACCESS_KEY";
/// At most this many bytes of a key file are read.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// An access key ID with its secret access key.
pub struct KeyPair {
    pub id: String,
    pub secret: String,
}

impl KeyPair {
    /// Generates a URL-safe key pair with the lengths of AWS keys, which some programs require.
    pub fn random() -> KeyPair {
        let text = |len| Alphanumeric.sample_string(&mut rand::rng(), len);
        KeyPair { id: format!("CRN{}", text(17).to_ascii_uppercase()), secret: text(40) }
    }

    pub fn read(path: &Path) -> anyhow::Result<KeyPair> {
        KeyPair::parse(&read(path)?).with_context(|| path.display().to_string())
    }

    pub fn parse(text: &str) -> anyhow::Result<KeyPair> {
        let profile = profile_lines(text)?;
        let value = |name: &str| {
            let value = profile
                .as_ref()
                .map_or_else(|| shell_variable(text, name), |lines| profile_value(lines, name));
            let value = value.with_context(|| format!("needs a line {name}=VALUE"))?;
            let is_quoted =
                ['"', '\''].iter().any(|quote| value.starts_with(*quote) && value.ends_with(*quote));
            ensure!(
                profile.is_none() || !is_quoted,
                "has quotes around the value of {name}, which would be part of the key in a profile; remove them"
            );
            Ok(value)
        };
        Ok(KeyPair { id: value(KEY_ID_VAR)?, secret: value(SECRET_VAR)? })
    }

    /// The key pair as `export` lines for a shell.
    pub fn to_exports(&self) -> String {
        export_line(KEY_ID_VAR, &self.id) + &export_line(SECRET_VAR, &self.secret)
    }
}

pub fn read(path: &Path) -> anyhow::Result<String> {
    let mut text = String::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
    read.with_context(|| format!("read {}", path.display()))?;
    // Editors on Windows begin a file with a byte order mark.
    Ok(text.trim_start_matches('\u{feff}').into())
}

pub fn export_line(name: &str, value: &str) -> String {
    format!("export {name}={}\n", shell_quote(value))
}

/// The lines of the only profile with a key, or else of `default`. `None` if this is no credentials file.
fn profile_lines(text: &str) -> anyhow::Result<Option<Vec<&str>>> {
    let mut profiles: Vec<(&str, Vec<&str>)> = vec![];
    for line in text.lines().map(str::trim) {
        let name = line.strip_prefix('[').and_then(|line| line.split_once(']')).map(|(name, _)| name);
        // `[ ` and `[[` begin a test in a shell script, not a profile.
        match (name.filter(|name| !name.starts_with([' ', '['])), profiles.last_mut()) {
            (Some(name), _) => profiles.push((name, vec![])),
            (None, Some((_, lines))) => lines.push(line),
            (None, None) => {}
        }
    }
    profiles.retain(|(_, lines)| profile_value(lines, KEY_ID_VAR).is_some());
    if profiles.len() > 1 {
        profiles.retain(|(name, _)| *name == "default");
        ensure!(
            profiles.len() == 1,
            "has several profiles, and not one `default`; copy one into a file of its own"
        );
    }
    Ok(profiles.pop().map(|(_, lines)| lines))
}

/// The value of `name = value` in a profile.
fn profile_value(lines: &[&str], name: &str) -> Option<String> {
    let mut settings = lines.iter().filter_map(|line| line.split_once('='));
    let (_, value) = settings.rfind(|(known, _)| known.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// The value last assigned to the variable `name`. `None` if it needs shell expansion.
pub fn shell_variable(text: &str, name: &str) -> Option<String> {
    let (_, value) = text.lines().flat_map(assignments).rfind(|(known, _)| *known == name)?;
    value.filter(|value| !value.is_empty())
}

/// Parses the assignments at the beginning of a line. Stops after the first value that cannot be parsed.
fn assignments(line: &str) -> Vec<(&str, Option<String>)> {
    let mut found = vec![];
    let mut rest = line.trim_end();
    loop {
        rest = rest.trim_start_matches([' ', '\t', ';']).trim_start_matches("export ").trim_start();
        let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        let Some((name, after)) = rest.split_once('=').filter(|(name, _)| is_name(name)) else {
            return found;
        };
        let mut chars = after.chars();
        let value = next_word(&mut chars);
        rest = if value.is_some() { chars.as_str() } else { "" };
        found.push((name, value));
    }
}

fn next_word(chars: &mut std::str::Chars) -> Option<String> {
    let mut value = String::new();
    let mut quote = None;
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
    quote.is_none().then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_found_in_one_export_and_in_a_credentials_file() {
        let profile = |name: &str, id: &str| {
            format!("[{name}]\naws_access_key_id = {id}\naws_secret_access_key=s/+=\n")
        };
        for text in [
            format!("export {KEY_ID_VAR}=id {SECRET_VAR}='s/+=' # {KEY_ID_VAR}=old"),
            format!("export {KEY_ID_VAR}=id; export {SECRET_VAR}=s/+="),
            profile("only", "id") + "[other]\nregion = here",
            profile("a", "other") + &profile("default", "id") + &profile("b", "other"),
        ] {
            let pair = KeyPair::parse(&text).unwrap();
            assert_eq!((&*pair.id, &*pair.secret), ("id", "s/+="), "{text}");
        }
        assert!(KeyPair::parse(&profile("a", "\"id\"")).is_err_and(|why| why.to_string().contains("quotes")));
        assert!(KeyPair::parse(&(profile("a", "1") + &profile("b", "2"))).is_err());
        assert!(KeyPair::parse(&format!("[default]\naws_access_key_id = 1\n[b]\n{SECRET_VAR}=2")).is_err());
    }

    #[test]
    fn values_are_read_as_a_shell_reads_them_or_not_at_all() {
        for value in ["plain", "a/b+c=", "it's $x \"y\" \\", "http://[::1]:9000"] {
            assert_eq!(shell_variable(&export_line("A", value), "A").as_deref(), Some(value));
        }
        assert_eq!(
            shell_variable("A=1\r\n  export  A=\"2\" # note\r\nAB=3\n#A=4", "A").as_deref(),
            Some("2")
        );
        for bad in ["", "A=", "A=$B", "A=\"$B\"", "A=`b`", "A='open", "A=x\\"] {
            assert_eq!(shell_variable(bad, "A"), None, "{bad}");
        }
    }
}
