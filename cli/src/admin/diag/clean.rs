//! Redacts secrets and file names in the text of a support archive.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Hex strings of at least this length may be keys. Ids and the UUIDs of data directories are shorter.
const KEY_DIGITS_MIN: usize = 40;
const REDACTED_TEXT: &str = "(removed)";

/// Redacts file names, except for the servers' local directories.
#[derive(Default)]
pub struct PathRedactor {
    /// Local directories, whose paths are not redacted.
    pub local_dirs: Vec<String>,
    pub file_ids: BTreeMap<String, String>,
}

/// Removes long hexadecimal texts, which can be private keys, and the secrets of join tokens.
pub fn without_secrets(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    let is_digit = |c: char| c.is_ascii_hexdigit();
    while let Some(start) = rest.find(is_digit) {
        let end = rest[start..].find(|c: char| !is_digit(c)).map_or(rest.len(), |len| start + len);
        out.push_str(&rest[..start]);
        let digits = &rest[start..end];
        let after = &rest[end..];
        if digits.len() < KEY_DIGITS_MIN {
            out.push_str(digits);
            rest = after;
            continue;
        }
        out.push_str(REDACTED_TEXT);
        // In a join token, the secret follows the public key of the authority.
        rest = after.strip_prefix('/').map_or(after, |secret| secret.trim_start_matches(is_digit));
    }
    out + rest
}

/// The offset of the next path (`/a` or `@f7/a`) at or after `from`.
fn next_path(line: &str, from: usize) -> Option<usize> {
    let begins = |at: &usize| {
        let before = line[..*at].chars().next_back();
        let is_start = before.is_none_or(|c| c.is_whitespace() || "\"'`=([{<,".contains(c));
        let names = match line[*at..].strip_prefix("@f") {
            Some(id) => id.trim_start_matches(|c: char| c.is_ascii_digit()),
            None => &line[*at..],
        };
        let name = names.strip_prefix('/').and_then(|name| name.chars().next());
        let is_name = |c: char| {
            if before == Some('"') { c != '"' } else { !c.is_whitespace() && !"\"'`,;)".contains(c) }
        };
        is_start && name.is_some_and(is_name)
    };
    let candidates = line[from..].char_indices().filter(|(_, c)| matches!(c, '/' | '@'));
    candidates.map(|(at, _)| from + at).find(begins)
}

/// The end of a quoted text that contains `from`.
fn quote_end(line: &str, from: usize) -> usize {
    let mut is_escaped = false;
    let ends = |(_, c): &(usize, char)| {
        let ends = *c == '"' && !is_escaped;
        is_escaped = *c == '\\' && !is_escaped;
        ends
    };
    line[from..].char_indices().find(ends).map_or(line.len(), |(at, _)| from + at)
}

/// The paths that stand in quotes, as in JSON.
pub fn quoted_paths(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for line in text.lines() {
        let mut at = 0;
        while let Some(start) = next_path(line, at) {
            let end = if line[..start].ends_with('"') { quote_end(line, start) } else { start + 1 };
            if end > start + 1 {
                found.insert(line[start..end].to_owned());
            }
            at = end;
        }
    }
    found
}

/// Removes names and values that are printed as lists of bytes: `path: [47, 97]`.
fn without_byte_lists(line: &str) -> String {
    let mut parts = line.split('[');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_value = out.ends_with(": ") || out.ends_with("Some(");
        let after = part.trim_start_matches(|c: char| c.is_ascii_digit() || ", ".contains(c));
        out += if is_value && after.len() < part.len() { "[(removed)" } else { "[" };
        out += if is_value { after } else { part };
    }
    out
}

impl PathRedactor {
    /// Redacts all paths. A quoted path is replaced by its file id, if known. An unquoted path may contain
    /// spaces, so the rest of its line is removed.
    pub fn redact(&self, text: &str) -> String {
        text.lines().map(|line| self.redact_line(&without_byte_lists(line)) + "\n").collect()
    }

    fn redact_line(&self, line: &str) -> String {
        // Audit events contain arbitrary user-chosen names, so redact everything from the first possible name
        // on.
        if let Some(at) = line.find(" audit: ").and_then(|at| Some(at + line[at..].find(['/', '@', '"'])?)) {
            return self.redact_line(&line[..at]) + REDACTED_TEXT;
        }
        let mut out = String::new();
        let mut at = 0;
        while let Some(start) = next_path(line, at) {
            out += &line[at..start];
            let is_quoted = line[..start].ends_with('"');
            let end = if is_quoted { quote_end(line, start) } else { line.len() };
            let path = &line[start..end];
            if let Some(dir) = self.local_dirs.iter().find(|dir| is_within(path, dir)) {
                out += dir;
                at = start + dir.len();
                continue;
            }
            out += self.file_ids.get(path).map_or(REDACTED_TEXT, String::as_str);
            at = end;
        }
        out + &line[at..]
    }
}

/// Whether a text begins with the path of a directory, or of something in it.
fn is_within(text: &str, dir: &str) -> bool {
    let rest = text.strip_prefix(dir);
    let ends = |c: char| c == '/' || c.is_whitespace() || "\"'`,;:)]}".contains(c);
    Path::new(dir).components().count() > 1 && rest.is_some_and(|rest| rest.chars().next().is_none_or(ends))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_names_in_events_and_problems_are_removed() {
        let cleaner = PathRedactor { local_dirs: vec!["/etc/cairn".into()], ..PathRedactor::default() };
        for name in ["/ secret", "/'secret'", "/etc/cairn/secret", "\"dir/secret\""] {
            assert_eq!(
                cleaner.redact(&format!("INFO audit: ann deleted {name}")),
                "INFO audit: ann deleted (removed)\n"
            );
        }
        assert_eq!(cleaner.redact(r#"["/ secret (f3): 90 %", "/"]"#), "[\"(removed)\", \"/\"]\n");
    }

    #[test]
    fn keys_and_tokens_are_removed_and_ids_stay() {
        let key = "3053".repeat(20);
        let secret = "0123456789abcdef".repeat(2);
        let token = format!("10.0.0.1:7000/00000000000000aa/{}/{secret}", "ab".repeat(32));
        let text = format!("key = \"{key}\"\ncairn up --join {token} --detach\nuuid {secret}\n");
        let cleaned = without_secrets(&text);
        assert_eq!(
            cleaned,
            format!(
                "key = \"(removed)\"\ncairn up --join 10.0.0.1:7000/00000000000000aa/(removed) --detach\nuuid {secret}\n"
            )
        );
        assert_eq!(without_secrets("été fade 1"), "été fade 1");
    }

    #[test]
    fn names_are_removed_and_local_directories_stay() {
        let names = PathRedactor {
            local_dirs: vec!["/srv/disk1/cairn".into()],
            file_ids: [("/plans/big one".to_owned(), "f7".to_owned())].into(),
        };
        let cleaned = |text: &str| names.redact(text).trim_end().to_owned();
        for (text, expected) in [
            ("opened path=/srv/disk1/cairn in 3 ms", "opened path=/srv/disk1/cairn in 3 ms"),
            ("opened /srv/disk1/cairn/log.0: fine", "opened /srv/disk1/cairn/log.0: fine"),
            ("stat /srv/disk1/cairnfile here", "stat (removed)"),
            ("WARN /plans/big one: no such file", "WARN (removed)"),
            (r#"{"items":["/plans/big one","s3"],"count":1}"#, r#"{"items":["f7","s3"],"count":1}"#),
            (r#"{"items":["/a\"b c"],"count":1}"#, r#"{"items":["(removed)"],"count":1}"#),
            ("lookup @f7/secret", "lookup (removed)"),
            (
                "file @f7 at / is 3/4 full, see http://10.0.0.1:7080/x",
                "file @f7 at / is 3/4 full, see http://10.0.0.1:7080/x",
            ),
            ("request=Mkdir { path: [47, 97], mode: 1 }", "request=Mkdir { path: [(removed)], mode: 1 }"),
            ("request=Mkdir { path: [47, 9", "request=Mkdir { path: [(removed)"),
            ("value: Some([115, 101]), at[3]", "value: Some([(removed)]), at[3]"),
        ] {
            assert_eq!(cleaned(text), expected);
        }
    }

    #[test]
    fn paths_in_json_are_found() {
        let found = quoted_paths("{\"items\":[\"/a b\",\"s3\",\"@f7/c\"],\"remedy\":\"see /x y\"}\n");
        assert_eq!(found, BTreeSet::from(["/a b".to_owned(), "@f7/c".to_owned()]));
    }
}
