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
    for name in files(|name| is_text(name) && name != "tests/tidy/tests/pages.rs") {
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

/// Whether a page is for readers who deal with several versions of Cairn.
fn may_name_versions(page: &str) -> bool {
    page.starts_with("docs/design/")
        || ["docs/upgrade.md", "CHANGELOG.md", "common/WIRE.md", "chunkserver/FORMAT.md"].contains(&page)
}

/// The numbers of a word such as `14`, `0.4` or `v0.5.0`. Any other word has none.
fn version_numbers(word: &str) -> Vec<u32> {
    let numbers: Result<_, _> = word.trim_start_matches('v').split('.').map(str::parse).collect();
    numbers.unwrap_or_default()
}

/// The words and numbers of a page in lower case, without markup and the targets of links.
fn plain_words(text: &str) -> Vec<String> {
    let mut parts = text.split("](");
    let mut shown = parts.next().unwrap().to_owned();
    shown.extend(parts.map(|part| part.find(')').map_or(part, |end| &part[end..])));

    // The cells of a table and the columns of an output stay apart, so that their words form no phrase.
    let shown = shown.replace("    ", " | ");
    let words = shown.split(|c: char| !c.is_alphanumeric() && !"._|".contains(c));
    words.map(|word| word.trim_matches('.').to_lowercase()).filter(|word| !word.is_empty()).collect()
}

/// The phrases of a text that name a state machine version, or a version of Cairn before `present`.
fn named_versions(text: &str, present: &[u32]) -> Vec<String> {
    let words = plain_words(text);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let names_version = |at: &usize| {
        let (before, rest) = words.split_at(*at);
        let numbers = version_numbers(rest[0]);
        let is_announced = matches!(before, [.., "version" | "versions" | "cairn" | "build" | "release"]);
        match numbers.len() {
            0 => matches!(
                rest,
                [
                    "earlier" | "older",
                    "build" | "builds" | "version" | "versions" | "release" | "releases",
                    ..
                ]
            ),
            1 => match before {
                [.., "signature", "version"] => false,
                [.., "version" | "versions" | "rules"] | [.., "rules", "is" | "below"] => true,
                _ => before.ends_with(&["rules", "is", "below"]),
            },
            // Without such words, `0.4` is a measured value.
            2 => {
                let is_bound = matches!(rest, [_, "or" | "and", "earlier" | "later" | "older" | "newer", ..]);
                (is_announced || is_bound) && numbers[..] < present[..2]
            }
            3 => numbers[..] < *present,
            _ => false,
        }
    };
    let phrase = |at: usize| words[at.saturating_sub(3)..words.len().min(at + 3)].join(" ");
    (0..words.len()).filter(names_version).map(phrase).collect()
}

#[test]
fn versions_are_told_from_other_numbers() {
    for text in [
        "a client of Version\n0.4.",
        "masters of 0.5 or earlier",
        "cairn 0.5.0+1a2b3c4d",
        "[state machine version](upgrade.md#keep-a-way-back) 15",
        "`rules = 14`",
        "while `rules` is below 14",
        "Earlier builds refuse it",
    ] {
        assert_eq!(named_versions(text, &[0, 6, 0]).len(), 1, "{text}");
    }
    for text in [
        "cairn 0.6.0+1a2b3c4d",
        "0.4 s later",
        "Linux 6.1.111 or later",
        "0.0.0.0:7000",
        "Signature version 2",
        "Minor_Versions = 0",
        "master  version\n     1  0.6.0",
        "| Lifecycle rules | 1,000 |",
    ] {
        assert!(named_versions(text, &[0, 6, 0]).is_empty(), "{text}");
    }
}

#[test]
fn the_manual_names_no_earlier_version() {
    let manifest = read("Cargo.toml");
    let version = manifest.lines().find_map(|line| line.strip_prefix("version = ")).unwrap();
    let present = version_numbers(version.trim_matches('"'));
    assert_eq!(present.len(), 3, "{version}");

    let mut wrong = vec![];
    for page in pages().iter().filter(|page| !may_name_versions(page)) {
        wrong.extend(named_versions(&read(page), &present).iter().map(|phrase| format!("{page}: {phrase}")));
    }
    assert!(
        wrong.is_empty(),
        "what concerns other versions belongs in docs/upgrade.md:\n{}",
        wrong.join("\n")
    );
}

const REWRITE_METRICS: &str = "CAIRN_REWRITE_PAGES=1 cargo test -p tidy --test pages metrics";

const METRICS_INTRODUCTION: &str = "\
This page lists all metrics, by the process that exports them. [Monitor](health.md#prometheus) says how to scrape them, and has alerts.
A counter begins at 0 when its process starts. A histogram has the series `_bucket`, `_sum` and `_count`.
";

/// The headings of `docs/metrics.md`, each with the beginnings of its metrics' names.
const METRIC_SECTIONS: &[(&str, &[&str])] = &[
    ("The leading master", &["cairn_health_", "cairn_cluster_"]),
    ("Masters", &["cairn_master_"]),
    ("Chunkservers", &["cairn_store_"]),
    ("Mounts", &["cairn_mount_"]),
    ("S3 gateways", &["cairn_s3_"]),
    ("Both mounts and S3 gateways", &["cairn_client_"]),
    ("The Kubernetes controller", &["cairn_csi_"]),
    ("Every process", &["cairn_build_", "cairn_log_", "process_"]),
];

/// The name and the table row of a metric that is declared as `ID = Kind "name" ["label"], "Help.";`.
fn metric_row(declaration: &str) -> Option<(&str, String)> {
    let (_, rest) = declaration.split_once(" = ")?;
    let (kind, rest) = rest.split_once(" \"")?;
    let (name, rest) = rest.split_once("\" [")?;
    let (labels, rest) = rest.split_once("], \"")?;
    let help = rest.strip_suffix("\";")?.replace("\\\"", "\"").replace('|', "\\|");
    Some((name, format!("| `{name}` | {} | {} | {help} |\n", kind.to_lowercase(), labels.replace('"', "`"))))
}

/// The reference of the metrics. It is made from their source text, since this crate has no dependencies.
fn metrics_page() -> String {
    let source = read("common/src/metrics.rs");
    let table =
        source.lines().skip_while(|line| *line != "metrics! {").skip(1).take_while(|line| *line != "}");
    let mut rows = vec![String::new(); METRIC_SECTIONS.len()];
    for line in table.map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("//")) {
        let (name, row) =
            metric_row(line).unwrap_or_else(|| panic!("declare each metric in one line: {line}"));
        let section = METRIC_SECTIONS
            .iter()
            .position(|(_, prefixes)| prefixes.iter().any(|prefix| name.starts_with(prefix)))
            .unwrap_or_else(|| panic!("{name} has no section: add its beginning to METRIC_SECTIONS"));
        rows[section] += &row;
    }

    let mut page = format!(
        "# Metrics\n\n<!-- Made from common/src/metrics.rs by: {REWRITE_METRICS} -->\n\n{METRICS_INTRODUCTION}"
    );
    for ((heading, _), rows) in METRIC_SECTIONS.iter().zip(rows) {
        assert!(!rows.is_empty(), "common/src/metrics.rs has no metric for \"{heading}\"");
        page += &format!("\n## {heading}\n\n| Name | Type | Labels | Meaning |\n|---|---|---|---|\n{rows}");
    }
    page
}

#[test]
fn the_reference_of_metrics_has_their_help_texts() {
    let page = metrics_page();
    if std::env::var_os("CAIRN_REWRITE_PAGES").is_some() {
        std::fs::write(root().join("docs/metrics.md"), &page).unwrap();
    }
    assert!(read("docs/metrics.md") == page, "docs/metrics.md is outdated: run `{REWRITE_METRICS}`");
}
