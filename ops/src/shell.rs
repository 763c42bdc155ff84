//! Quotes arguments for the commands that messages suggest, so that users can paste them into a shell.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// A path or other argument as it is typed in a shell: in quotes if it needs them.
pub fn shell_quote(argument: impl AsRef<OsStr>) -> String {
    let bytes = argument.as_ref().as_bytes();
    match str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && text.chars().all(is_plain) => text.into(),
        Ok(text) if !text.chars().any(char::is_control) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => format!("$'{}'", bytes.escape_ascii()),
    }
}

/// Whether a character needs no quoting in any shell, even at the start of a word.
fn is_plain(c: char) -> bool {
    c.is_alphanumeric() || "/._-+:,@%".contains(c)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_shell_reads_each_word_as_it_was() {
        let words: [&[u8]; 9] = [
            b"/mnt/cairn-1.x",
            "/mnt/M\u{fc}ller".as_bytes(),
            b"my mount",
            b"it's \"$HOME\" `x` \\ !1",
            b"~",
            b"",
            b"a\nb\t'c'",
            b"\xff1 'x'",
            b"*;&|<>()",
        ];
        for bytes in words {
            let word = shell_quote(OsStr::from_bytes(bytes));
            let out = Command::new("bash").args(["-c", &format!("printf %s {word}")]).output().unwrap();
            assert_eq!(out.stdout, bytes, "{word}");
        }
        assert_eq!(shell_quote("/mnt/cairn-1.x"), "/mnt/cairn-1.x");
    }
}
