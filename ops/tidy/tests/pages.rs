//! What a program can check of the manual.

use std::path::{Path, PathBuf};

/// Folders whose pages are gone: their facts are in the manual and in comments.
const GONE: [&str; 3] = ["docs/decisions", "docs/perf/", "ops/runbooks"];

/// Words that pages must not use. The glossary has the standard term for each.
const RETIRED: [&str; 13] = [
    "accuser",
    "made anew",
    "made whole",
    "goes home",
    "going home",
    "told later",
    "stands aside",
    "lies scattered",
    "given up for lost",
    "spare follower",
    "who asks",
    "nobody waits",
    "the house",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_path_buf()
}

/// Files that belong to the project, as paths from its root.
fn files(is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
    fn walk(dir: &Path, out: &mut Vec<PathBuf>) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            match path.is_dir() {
                true if name != "target" && (!name.starts_with('.') || name == ".ci") => walk(&path, out),
                true => {}
                false => out.push(path),
            }
        }
    }
    let root = root();
    let mut all = vec![];
    walk(&root, &mut all);
    let mut names: Vec<String> =
        all.iter().map(|path| path.strip_prefix(&root).unwrap().to_str().unwrap().to_owned()).collect();
    names.retain(|name| is_wanted(name));
    names.sort();
    names
}

fn pages() -> Vec<String> {
    let pages = files(|name| name.ends_with(".md"));
    assert!(pages.len() > 20, "{pages:?}");
    pages
}

fn read(name: &str) -> String {
    std::fs::read_to_string(root().join(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
}

/// A page without its blocks of code.
fn prose(text: &str) -> String {
    text.split("```").step_by(2).collect()
}

/// The name of a heading in a link, as code hosts make it.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[test]
fn links_lead_to_pages_and_headings_that_exist() {
    let mut wrong = vec![];
    for page in pages() {
        let text = prose(&read(&page));
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.contains("://") {
                continue;
            }
            let (path, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match path {
                "" => root().join(&page),
                path => root().join(&page).parent().unwrap().join(path),
            };
            let has_heading = |text: String| {
                let mut titles = text.lines().filter(|line| line.starts_with('#'));
                titles.any(|title| anchor(title.trim_start_matches('#')) == heading)
            };
            if !target.exists()
                || !heading.is_empty() && !std::fs::read_to_string(&target).is_ok_and(has_heading)
            {
                wrong.push(format!("{page}: {link}"));
            }
        }
    }
    assert!(wrong.is_empty(), "these links lead nowhere:\n{}", wrong.join("\n"));
}

#[test]
fn files_that_pages_name_exist() {
    let tops: Vec<String> =
        std::fs::read_dir(root()).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    let mut wrong = vec![];
    for page in pages() {
        for word in prose(&read(&page)).split('`').skip(1).step_by(2) {
            let is_path =
                word.split_once('/').is_some_and(|(top, _)| top != "target" && tops.iter().any(|t| t == top));
            let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
            if is_path && is_plain && !root().join(word).exists() {
                wrong.push(format!("{page}: {word}"));
            }
        }
    }
    assert!(wrong.is_empty(), "these files do not exist:\n{}", wrong.join("\n"));
}

#[test]
fn configuration_keys_are_explained() {
    let page = read("docs/configuration.md");
    let code: Vec<&str> = page.split('`').skip(1).step_by(2).collect();
    let explained: Vec<&str> = code.iter().flat_map(|code| code.split([' ', ','])).collect();
    for source in ["master/src/config.rs", "chunkserver/src/config.rs"] {
        let text = read(source);
        let keys = text
            .lines()
            .filter_map(|line| line.trim().strip_prefix("pub ")?.split_once(": ").map(|(key, _)| key));
        let keys: Vec<&str> =
            keys.filter(|key| key.chars().all(|c| c.is_ascii_lowercase() || c == '_')).collect();
        assert!(keys.len() > 5, "{source}: {keys:?}");
        for key in keys {
            assert!(explained.contains(&key), "docs/configuration.md does not explain `{key}` of {source}");
        }
    }
}

#[test]
fn nothing_refers_to_pages_that_are_gone() {
    let is_text =
        |name: &str| [".md", ".rs", ".toml", ".sh", ".ci/run"].iter().any(|end| name.ends_with(end));
    for name in files(|name| is_text(name) && name != "ops/tidy/tests/pages.rs") {
        let text = read(&name);
        for gone in GONE {
            assert!(!text.contains(gone), "{name} refers to {gone}, which is gone: give the fact in place");
        }
    }
}

#[test]
fn pages_use_standard_terms() {
    for page in pages().iter().filter(|page| *page != "docs/glossary.md") {
        let text = prose(&read(page)).to_lowercase();
        for word in RETIRED {
            assert!(!text.contains(word), "{page}: \"{word}\" has a standard term, see docs/glossary.md");
        }
    }
}
