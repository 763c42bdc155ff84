//! Finds the commit that the program is built from, and passes it on as `CAIRN_COMMIT`. This is done in the
//! topmost crate, so that a new commit does not rebuild the others.

use std::path::Path;
use std::process::Command;

const DIGITS: usize = 8;

fn main() {
    let commit = commit_of_archive().or_else(commit_of_checkout).unwrap_or_default();
    println!("cargo::rustc-env=CAIRN_COMMIT={}", commit.get(..DIGITS).unwrap_or("unknown"));
}

/// `git archive` replaces the placeholder in the file `COMMIT`.
fn commit_of_archive() -> Option<String> {
    println!("cargo::rerun-if-changed=COMMIT");
    std::fs::read_to_string("COMMIT").ok().filter(|text| !text.starts_with('$'))
}

fn commit_of_checkout() -> Option<String> {
    // A copy of the source can lie inside the repository of something else.
    if !Path::new("../.git").exists() {
        return None;
    }
    for name in ["HEAD", "logs/HEAD", &git(&["rev-parse", "--symbolic-full-name", "HEAD"])?] {
        // Cargo would rebuild the program each time if it had to watch a file that does not exist.
        if let Some(file) = git(&["rev-parse", "--git-path", name]).filter(|file| Path::new(file).exists()) {
            println!("cargo::rerun-if-changed={file}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
