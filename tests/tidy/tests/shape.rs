//! Checks the shape of the Rust code: one thought in a line, paragraphs, and who may take all of the masters'
//! state. The checks rely on the layout that rustfmt makes.

use std::path::Path;

struct Source {
    /// From the top of the repository.
    path: String,
    text: String,
}

impl Source {
    /// The text without the module of tests. A file of tests has none.
    fn product(&self) -> &str {
        let is_test = self.path.split('/').any(|part| part == "tests") || self.path.ends_with("tests.rs");
        if is_test { "" } else { self.text.split("\n#[cfg(test)]\nmod tests {").next().unwrap() }
    }
}

/// The Rust files below a folder, except the programs of released versions, which never change.
fn sources(folder: &str) -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let mut found = vec![];
    for entry in std::fs::read_dir(root.join(folder)).unwrap() {
        let entry = entry.unwrap();
        let path = Path::new(folder).join(entry.file_name()).display().to_string();
        let is_outside_crates =
            folder.is_empty() && path != "tests" && !entry.path().join("Cargo.toml").exists();
        if is_outside_crates || path.ends_with("/target") || path == "tests/released" {
            continue;
        }

        if entry.file_type().unwrap().is_dir() {
            found.extend(sources(&path));
        } else if path.ends_with(".rs") {
            found.push(Source { path, text: std::fs::read_to_string(entry.path()).unwrap() });
        }
    }
    found
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// The parts of the tuple or array with which a text begins, and the text behind it.
fn split_group(text: &str) -> Option<(Vec<&str>, &str)> {
    let inner = text.strip_prefix(['(', '['])?;
    let mut parts = vec![];
    let mut start = 0;
    let mut depth = 0;
    let mut is_in_string = false;

    let mut chars = inner.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => _ = chars.next(),
            '"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' if depth > 0 => depth -= 1,
            ',' | ')' | ']' if depth == 0 => {
                parts.push(inner[start..at].trim());
                start = at + 1;
                if c != ',' {
                    parts.retain(|part| !part.is_empty());
                    return Some((parts, &inner[start..]));
                }
            }
            _ => {}
        }
    }
    None
}

/// Whether a text begins with a `let` that builds a tuple only to take it apart. In a swap, each value needs
/// the old meaning of another name, so that it cannot be divided.
fn is_paired_let(text: &str) -> bool {
    let Some((names, rest)) = text.strip_prefix("let ").and_then(split_group) else { return false };
    let Some((_, value)) = rest.split_once('=').filter(|_| !rest.starts_with(';')) else { return false };
    let Some((values, rest)) = split_group(value.trim_start()) else { return false };

    let uses_another_name = |(own, value): (usize, &&str)| {
        let mut others = names.iter().enumerate().filter(|(index, _)| *index != own);
        others.any(|(_, name)| words(value).any(|word| Some(word) == words(name).last()))
    };
    rest.starts_with(';') && values.len() > 1 && !values.iter().enumerate().all(uses_another_name)
}

#[test]
fn a_let_binds_no_pair_of_separate_values() {
    for paired in ["let (a, b) = (x, \")\");", "let (a, b): (u8, _) =\n(f(1, 2), a);", "let [a, b] = [x, y];"]
    {
        assert!(is_paired_let(paired), "{paired}");
    }
    for allowed in
        ["let (a, b) = (b, a);", "let (a, b) = (0..9).unzip();", "let (Ok(a), Ok(b)) = (x, y) else"]
    {
        assert!(!is_paired_let(allowed), "{allowed}");
    }

    let mut faults = vec![];
    for Source { path, text } in sources("") {
        let mut rest = text.as_str();
        for (index, line) in text.split_inclusive('\n').enumerate() {
            if is_paired_let(rest.trim_start_matches(' ')) {
                faults.push(format!("{path}:{}", index + 1));
            }
            rest = &rest[line.len()..];
        }
    }
    assert!(faults.is_empty(), "give each value a `let` of its own:\n{}", faults.join("\n"));
}

const STATEMENTS_IN_A_ROW_MAX: usize = 12;

/// The numbers of the lines at which a paragraph has got too many statements. A nested block counts as one.
fn overlong_paragraphs(code: &str) -> Vec<usize> {
    let mut found = vec![];
    // By indentation: the statements so far, and whether the lines are arms of a `match` or other items.
    let mut counts = vec![];
    let mut is_statement = vec![];
    for (index, line) in code.lines().enumerate() {
        let text = line.trim_start();
        let level = (line.len() - text.len()) / 4;
        counts.resize(level + 1, 0);
        is_statement.resize(level + 1, true);
        if level == 0 || text.starts_with("//") {
            continue;
        }

        if !text.starts_with(['}', ')', ']', '{']) {
            let is_item = matches!(words(text).next(), Some("pub" | "const" | "fn" | "use" | "type"));
            is_statement[level] = !is_item && !text.contains("=>");
        }
        if is_statement[level] && (text.ends_with(';') || text == "}") {
            counts[level] += 1;
            if counts[level] == STATEMENTS_IN_A_ROW_MAX + 1 {
                found.push(index + 1);
            }
        }
    }
    found
}

#[test]
fn long_functions_of_the_cores_the_mount_and_the_client_have_paragraphs() {
    let paragraph = "    step();\n".repeat(STATEMENTS_IN_A_ROW_MAX);
    assert_eq!(
        overlong_paragraphs(&format!("{paragraph}\n{paragraph}    if a {{\n        b();\n    }}")),
        [28]
    );

    let mut faults = vec![];
    for source in ["master/core", "chunkserver/core", "client/core", "client/src", "mount"]
        .into_iter()
        .flat_map(sources)
    {
        faults.extend(
            overlong_paragraphs(source.product()).iter().map(|line| format!("{}:{line}", source.path)),
        );
    }
    assert!(faults.is_empty(), "put empty lines between the steps:\n{}", faults.join("\n"));
}

/// The number of functions in the blocks `impl NAME` of a text.
fn methods(code: &str, name: &str) -> usize {
    let is_own = |block: &&str| {
        let head = block.lines().next().unwrap();
        !head.contains(" for ") && words(head).any(|word| word == name)
    };
    let blocks = code.split("\nimpl").skip(1).filter(is_own).map(|rest| rest.split("\n}").next().unwrap());
    let items = blocks.flat_map(str::lines).filter_map(|line| line.strip_prefix("    "));
    items.filter(|item| item.starts_with(char::is_alphabetic) && item.contains("fn ")).count()
}

#[test]
fn central_types_leave_their_jobs_to_others() {
    for (folder, name, limit) in [
        ("master/core", "Metadata", 60),
        ("master/core", "Namespace", 90),
        ("mount", "Mount", 60),
        ("master/src", "Rpc", 10),
        ("client/src", "Client", 100),
    ] {
        let present = sources(folder).into_iter().filter(|source| !source.path.contains("/released"));
        let count: usize = present.map(|source| methods(source.product(), name)).sum();
        assert!((1..=limit).contains(&count), "`{name}` has {count} methods, and may have {limit}");
    }
}

/// Other code takes an owner or an operation, whose type says what it can change.
#[test]
fn few_files_extend_or_change_the_whole_metadata() {
    const ALLOWED: [&str; 2] = ["master/core/src/metadata.rs", "master/core/src/image.rs"];

    let mut faults = vec![];
    for source in sources("master/core").iter().filter(|source| !ALLOWED.contains(&&*source.path)) {
        for (index, line) in source.product().lines().enumerate() {
            let code = words(line.split("//").next().unwrap());
            let code: Vec<&str> =
                code.filter(|word| !["crate", "super", "metadata"].contains(word)).collect();
            let is_argument = line.contains("&mut ") || line.contains("&'");
            let is_borrowed = is_argument && code.windows(2).any(|pair| pair == ["mut", "Metadata"]);
            if is_borrowed || code.starts_with(&["impl", "Metadata"]) {
                faults.push(format!("{}:{}: {line}", source.path, index + 1));
            }
        }
    }
    assert!(faults.is_empty(), "borrow only the owners that are needed:\n{}", faults.join("\n"));
}

/// The owners take their parts in turn, so the compiler cannot see that none takes a new one.
#[test]
fn each_part_of_a_raft_snapshot_is_restored() {
    let all = sources("master/core/src");
    let table = all.iter().find(|source| source.path.ends_with("state/parts.rs")).unwrap();
    let variants = table.text.split("enum Part {").nth(1).unwrap().split("\n}").next().unwrap();
    let names = variants.lines().filter_map(|line| line.strip_prefix("    "));
    let names = names.filter(|line| line.starts_with(char::is_uppercase)).flat_map(|line| words(line).next());

    let restorers = all.iter().filter(|source| source.path.ends_with("/restore.rs"));
    let restored: Vec<&str> = restorers
        .flat_map(|source| source.product().split("Part::").skip(1))
        .flat_map(|rest| words(rest).next())
        .collect();
    // Fragments are joined before.
    let missing: Vec<&str> = names.filter(|name| *name != "Fragment" && !restored.contains(name)).collect();
    assert!(missing.is_empty(), "the `restore.rs` of no owner takes {missing:?}");
}
