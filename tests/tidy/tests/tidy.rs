//! Checks the rules for the source code that a program can check.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_path_buf()
}

/// The dependencies that each crate may have on other crates of Cairn. Tests may use more.
const EDGES: &[(&str, &[&str])] = &[
    ("common", &[]),
    ("common/net", &["common"]),
    ("master/core", &["common"]),
    ("common/pages", &["common"]),
    ("master/dashboard", &["common", "common-net", "common-pages"]),
    ("master", &["common", "common-net", "master-core", "master-dashboard"]),
    ("chunkserver/core", &["common"]),
    ("chunkserver", &["common", "common-net", "chunkserver-core"]),
    ("client/core", &["common"]),
    ("client", &["common", "common-net", "client-core"]),
    ("sim", &["common", "master-core", "chunkserver-core", "client-core"]),
    // `bench` measures the memory of the masters' state, and the time for which they load it.
    ("bench", &["common", "common-pages", "client", "master", "master-core", "ops"]),
    // `ops` checks the configurations of servers.
    ("ops", &["common", "common-net", "client", "chunkserver", "master"]),
    // Drills report the exit of chunkservers as their parents would.
    ("ops/drills", &["common", "common-pages", "client", "chunkserver", "ops"]),
    ("mount", &["common", "client"]),
    ("s3", &["common", "common-net", "client"]),
    ("mirror", &["common", "client"]),
    ("csi", &["common", "common-net", "client", "mount"]),
    ("client/store", &["common", "client"]),
    // `cli` joins a cluster before there is a client.
    (
        "cli",
        &[
            "common",
            "common-net",
            "client",
            "mount",
            "s3",
            "mirror",
            "master",
            "chunkserver",
            "sim",
            "bench",
            "ops",
            "ops-drills",
        ],
    ),
];

const OWN_CRATES: &[&str] = &[
    "common",
    "common-net",
    "common-pages",
    "master-core",
    "master-dashboard",
    "master",
    "chunkserver-core",
    "chunkserver",
    "client-core",
    "client",
    "sim",
    "bench",
    "ops",
    "ops-drills",
    "mount",
    "s3",
    "mirror",
    "cairn-store",
    "cairn",
    "cairn-csi",
];

#[test]
fn crates_depend_only_on_allowed_crates() {
    for (dir, allowed) in EDGES {
        let manifest = std::fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap();
        let dependencies = manifest.split("[dependencies]").nth(1).unwrap().split("\n[").next().unwrap();
        for line in dependencies.lines().filter(|l| !l.trim().is_empty()) {
            let name = line.split(['.', ' ', '=']).next().unwrap();
            assert!(
                !OWN_CRATES.contains(&name) || allowed.contains(&name),
                "{dir} must not depend on {name}"
            );
        }
    }
}

fn sources(dir: &Path, out: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, out);
        } else if path.extension().is_some_and(|e| e == "rs") {
            out.push(path);
        }
    }
    out.sort();
}

/// The folders and files directly in the `src` of a crate.
struct Layers {
    krate: &'static str,
    /// From the top. A file may import its own folder, those after it, and what `lib.rs` or `main.rs`
    /// defines.
    order: &'static str,
    /// Pairs of a folder and a higher one that it imports all the same. This list may only shrink.
    exceptions: &'static [(&'static str, &'static str)],
}

const LAYERS: &[Layers] = &[
    Layers {
        krate: "cli",
        order: "servers mount tools admin mirrors files transfer through_mount args support",
        exceptions: &[],
    },
    Layers {
        krate: "master",
        order: "http tasks rpc certificates server leader directory raft config",
        exceptions: &[],
    },
    Layers {
        krate: "master/core",
        order: "leader planner image events metadata legacy ops views state requests tree small_map",
        // A description of a request names the code that confines it, finds its conflicts and finds what
        // mounts must invalidate, so that all that is known of a request stands in one place.
        exceptions: &[("requests", "views")],
    },
    Layers {
        krate: "chunkserver",
        order: "service parent control shard directory io config",
        exceptions: &[],
    },
    Layers {
        krate: "chunkserver/core",
        order: "node strips copy upkeep chunks replica context store io server",
        exceptions: &[],
    },
    Layers {
        krate: "client",
        order: "released admin objects file metadata layout chunk masters stat config support",
        exceptions: &[],
    },
    Layers {
        krate: "mount",
        order: "keeper worker link fuse operations view locks directories pending handles kernel journal",
        exceptions: &[],
    },
    Layers {
        krate: "csi",
        order: "controller server node hold records rpc one_node credential mount_options api pulse quantity",
        exceptions: &[],
    },
    Layers { krate: "s3", order: "server dispatch sweep ops web model body auth http edit", exceptions: &[] },
    Layers {
        krate: "mirror",
        order: "pair sites receive manifest send directory stream frames pipeline decisions record error",
        exceptions: &[],
    },
    Layers { krate: "common/net", order: "http masters connection tls credentials host", exceptions: &[] },
];

/// `common/src/rules.rs` says what each state machine version is. Other code asks for a feature, and knows no
/// numbers.
#[test]
fn state_machine_versions_are_named_only_in_their_table() {
    let mut files = vec![];
    EDGES.iter().for_each(|(dir, _)| sources(&root().join(dir).join("src"), &mut files));
    for file in files.iter().filter(|file| !file.ends_with("tests.rs")) {
        // Released programs use the former constants, so these stay as aliases.
        let code = product_code(file);
        let is_alias = |item: &&str| {
            item.contains("pub use ") || item.contains("pub const ") && item.contains("Feature::")
        };
        for item in code.split(';').filter(|item| !is_alias(item)) {
            let mut words = item.split(|c: char| !c.is_alphanumeric() && c != '_');
            let constant = words.find(|word| word.ends_with("_RULES"));
            assert_eq!(constant, None, "{}: use a `Feature`", file.display());
            let words: Vec<&str> = item.split_whitespace().collect();
            let compares_with_number = words.windows(3).any(|w| {
                let is_version =
                    ["rules", "rules()", "rules.0", "rules.1"].iter().any(|end| w[0].ends_with(end));
                let is_number = w[2].starts_with(|c: char| c.is_ascii_digit()) || w[2].contains(".version()");
                is_version && ["<", "<=", ">", ">=", "==", "!="].contains(&w[1]) && is_number
            });
            assert!(!compares_with_number, "{}: use `has`: {item}", file.display());
        }
    }
}

/// A second answer to one of these questions would need one of these names.
#[test]
fn placement_fullness_and_freed_space_have_one_owner_each() {
    // The names, and the files of the masters' core that may use them.
    const OWNERS: [(&str, &str); 3] = [
        ("has_space FULL_PERMILLE CROWDED_PER_MILLE RESERVE_LIMIT_PPM", "fullness.rs"),
        ("tie_breaker can_take_chunk", "placement.rs planner/targets.rs legacy/repairs.rs"),
        ("count_deleted_file SUMMED_TRASH_ENTRIES_MAX", "freed.rs"),
    ];
    let mut files = vec![];
    sources(&root().join("master/core/src"), &mut files);
    files.retain(|file| !file.ends_with("lib.rs") && !file.ends_with("tests.rs"));

    for (names, owners) in OWNERS {
        let names: BTreeSet<&str> = names.split(' ').collect();
        let mut unused = names.clone();
        for file in &files {
            let is_owner = owners.split(' ').any(|owner| file.ends_with(owner));
            let code = product_code(file);
            for name in words(&code).filter_map(|word| names.iter().find(|name| **name == word)) {
                assert!(is_owner, "{}: `{name}` belongs to {owners}", file.display());
                unused.remove(name);
            }
        }
        assert!(unused.is_empty(), "these names no longer exist: {unused:?}");
    }
}

/// The text of a file without its comments and its module of tests.
fn product_code(file: &Path) -> String {
    let text = std::fs::read_to_string(file).unwrap();
    let product = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap();
    product.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// The first name of a path, or of each path in a group such as `{a::B, c::{D, E}}`.
fn first_names(paths: &str) -> Vec<&str> {
    let mut starts = vec![0];
    let mut depth = 0;
    for (at, c) in paths.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        match (depth, c) {
            (0, _) => break,
            (1, ',') if !paths[at + 1..].trim_start().starts_with('}') => starts.push(at),
            _ => {}
        }
    }
    starts.into_iter().filter_map(|at| words(&paths[at..]).next()).collect()
}

/// Each file of a crate with the folders that it imports, directly or through a re-export at the top.
fn imports(src: &Path, folders: &[&str]) -> Vec<(PathBuf, BTreeSet<String>)> {
    let top = ["lib.rs", "main.rs"].map(|name| src.join(name)).into_iter().find(|top| top.exists()).unwrap();
    let top_code = product_code(&top);
    let mut homes: BTreeMap<&str, &str> = BTreeMap::new();
    for statement in top_code.split("use ").skip(1).map(|rest| rest.split(';').next().unwrap()) {
        let mut names = words(statement).filter(|name| *name != "crate");
        if let Some(folder) = names.next().filter(|first| folders.contains(first)) {
            homes.extend(names.map(|name| (name, folder)));
        }
    }
    homes.extend(folders.iter().map(|folder| (*folder, *folder)));
    let mut files = vec![];
    sources(src, &mut files);
    let is_test = |file: &PathBuf| file.ends_with("tests.rs") || file.iter().rev().nth(1).unwrap() == "tests";
    let imported = |file: PathBuf| {
        let inner = file.strip_prefix(src).unwrap().to_path_buf();
        let depth = inner.iter().count() - usize::from(inner.ends_with("mod.rs"));
        let code = product_code(&file).replace(&"super::".repeat(depth), "crate::");
        let names = code.split("crate::").skip(1).flat_map(first_names);
        (inner, names.filter_map(|name| Some(homes.get(name)?.to_string())).collect())
    };
    files.into_iter().filter(|file| *file != top && !is_test(file)).map(imported).collect()
}

#[test]
fn no_file_imports_a_folder_above_its_own() {
    let mut faults = vec![];
    for Layers { krate, order, exceptions } in LAYERS {
        let order: Vec<&str> = order.split(' ').collect();
        let mut unused = BTreeSet::from_iter(exceptions.iter().copied());
        for (file, imported) in imports(&root().join(krate).join("src"), &order) {
            let own = words(file.to_str().unwrap()).next().unwrap();
            let Some(level) = order.iter().position(|folder| *folder == own) else {
                faults.push(format!("{krate}/src/{own} has no place in LAYERS"));
                continue;
            };
            for above in order[..level].iter().filter(|above| imported.contains(**above)) {
                let pair = (order[level], *above);
                unused.remove(&pair);
                if !exceptions.contains(&pair) {
                    faults
                        .push(format!("{krate}/src/{} imports {above}, which lies above it", file.display()));
                }
            }
        }
        faults.extend(unused.iter().map(|pair| format!("{krate} no longer needs the exception {pair:?}")));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn no_folder_has_more_than_24_files_of_rust() {
    let mut files = vec![];
    for (dir, _) in EDGES {
        sources(&root().join(dir), &mut files);
    }
    sources(&root().join("tests"), &mut files);
    files.dedup();
    let mut counts = BTreeMap::<&Path, usize>::new();
    files.iter().for_each(|file| *counts.entry(file.parent().unwrap()).or_default() += 1);
    counts.retain(|_, count| *count > 24);
    assert!(counts.is_empty(), "sort these into further folders: {counts:?}");
}

#[test]
fn cores_name_no_clock_file_socket_or_unordered_map() {
    const BANNED: [&str; 9] = [
        "Instant::now",
        "SystemTime",
        "std::fs",
        "std::net::Tcp",
        "HashMap",
        "HashSet",
        "thread::",
        "tokio",
        "rand::",
    ];
    for core in
        ["master/core/src", "chunkserver/core/src", "client/core/src", "mirror/src/decisions", "common/src"]
    {
        let mut files = vec![];
        sources(&root().join(core), &mut files);
        for file in files.iter().filter(|f| !f.ends_with("index/tests.rs")) {
            let text = std::fs::read_to_string(file).unwrap();
            // Comments may say what a core does without.
            let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            let text = code.collect::<Vec<_>>().join("\n");
            for word in BANNED {
                assert!(!text.contains(word), "{}: {word} has no place in a core", file.display());
            }
        }
    }
}

#[test]
fn unsafe_code_is_in_the_chunkservers_shell_and_in_a_few_files() {
    let mut files = vec![];
    for dir in [
        "common",
        "master",
        "client",
        "sim",
        "bench",
        "ops/src",
        "ops/drills",
        "cli/src",
        "mount",
        "s3",
        "mirror",
        "chunkserver",
        "csi",
    ] {
        sources(&root().join(dir), &mut files);
    }
    let word = ["unsafe", " "].concat();
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let others = [
            "bench/src/ceilings/delay.rs",
            "common/net/src/host/send_queue.rs",
            "common/src/wide_crc.rs",
            "master/src/raft/heap.rs",
            "mount/src/journal/memory.rs",
            "mount/src/kernel/connection.rs",
            "mount/src/kernel/isolation.rs",
            "ops/drills/src/drill/disk/file_system.rs",
        ];
        let may = file.starts_with(root().join("chunkserver/src"))
            || others.iter().any(|other| file.ends_with(other));
        assert!(may || !text.contains(&format!("{word}{{")), "{}: not here", file.display());
    }
}

#[test]
fn documents_say_what_the_source_says() {
    let documents =
        [("common/WIRE.md", "common/src/wire"), ("chunkserver/FORMAT.md", "chunkserver/core/src/store")];
    for (document, source) in documents {
        let mut files = vec![];
        sources(&root().join(source), &mut files);
        let hash = files.iter().fold(0xcbf2_9ce4_8422_2325_u64, |h, file| {
            std::fs::read(file).unwrap().iter().fold(h, |h, b| (h ^ *b as u64).wrapping_mul(0x100_0000_01b3))
        });
        let text = std::fs::read_to_string(root().join(document)).unwrap();
        let wanted = format!("<!-- tidy: hash of {source} = {hash:016x} -->");
        assert!(text.contains(&wanted), "{document} may be stale: read it again, then put into it\n{wanted}");
    }
}

/// The path and the text of each Rust file of the workspace, with the tests.
fn all_sources() -> impl Iterator<Item = (String, String)> {
    let mut files = vec![];
    let folders = EDGES.iter().flat_map(|(dir, _)| ["src", "tests"].map(|part| root().join(dir).join(part)));
    let of_system = ["servers", "system", "mirror", "hostile", "support", "released"]
        .map(|name| root().join("tests").join(name));
    folders.chain(of_system).filter(|folder| folder.exists()).for_each(|folder| sources(&folder, &mut files));
    files.into_iter().map(|file| (file.display().to_string(), std::fs::read_to_string(file).unwrap()))
}

/// Whether a function unpacks a tuple in its parameters. `function` is the text behind `fn `.
fn has_tuple_pattern(function: &str) -> bool {
    let mut open = String::new();
    let mut last = ' ';
    for c in function.chars().filter(|c| !c.is_whitespace() && *c != '&') {
        match c {
            '(' if open == "(" && matches!(last, '(' | ',') => return true,
            ')' if open == "(" => break,
            '(' | '<' | '[' | '{' => open.push(c),
            ')' | '>' | ']' | '}' if last != '-' => drop(open.pop()),
            _ => {}
        }
        last = c;
    }
    false
}

/// A tuple hides a long list of parameters, and its parts have no names where the function is called.
#[test]
fn functions_do_not_unpack_tuples_in_their_parameters() {
    assert!(has_tuple_pattern("f<F: Fn() -> u8>(&self, (a, b): (u8, F))"));
    assert!(!has_tuple_pattern("f(map: Map<u8, (u8, u8)>) { g((1, 2)) }"));
    let mut faults = vec![];
    for (file, text) in all_sources() {
        let functions = text.split("fn ").skip(1).filter(|function| has_tuple_pattern(function));
        faults.extend(functions.map(|function| format!("{file}: {}", words(function).next().unwrap())));
    }
    assert!(faults.is_empty(), "pass a struct, or separate parameters:\n{}", faults.join("\n"));
}

/// An editor shows a doc comment without the items around it.
#[test]
fn doc_comments_begin_with_their_subject() {
    let mut faults = vec![];
    for (file, text) in all_sources() {
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        let first_lines = lines.windows(2).filter(|pair| !pair[0].starts_with("///")).map(|pair| pair[1]);
        let is_vague = |line: &&str| {
            ["/// It ", "/// They ", "/// The same"].iter().any(|start| line.starts_with(start))
        };
        faults.extend(first_lines.filter(is_vague).map(|line| format!("{file}: {line}")));
    }
    assert!(faults.is_empty(), "say what is meant:\n{}", faults.join("\n"));
}

/// Most users of the library administer nothing.
#[test]
fn client_gains_no_public_calls_for_administrators() {
    let mut files = vec![];
    sources(&root().join("client/src/admin"), &mut files);
    for file in files {
        assert!(!product_code(&file).contains("impl Client {"), "{}: use an `impl Admin`", file.display());
    }
}

/// The path and the code of each file that is no test. The simulator and the drills are tests, too: they check
/// what users are told.
fn deciding_sources() -> impl Iterator<Item = (String, String)> {
    let mut files = vec![];
    EDGES.iter().for_each(|(dir, _)| sources(&root().join(dir).join("src"), &mut files));
    files.into_iter().filter_map(|file| {
        let path = file.strip_prefix(root()).unwrap().display().to_string();
        let is_test = ["sim/src", "ops/drills", "tests.rs", "/tests/"].iter().any(|part| path.contains(part));
        (!is_test).then(|| (path, product_code(&file)))
    })
}

#[test]
fn a_problem_code_is_spelled_only_in_its_table_and_explained_on_its_page() {
    const TABLE: &str = "common/src/problem.rs";
    let table = product_code(&root().join(TABLE));
    let codes: Vec<&str> = table.split(" = \"").skip(1).filter_map(|row| row.split('"').next()).collect();
    let spelled_in = |code: &str| codes.iter().find(|name| code.contains(&format!("\"{name}\""))).copied();
    assert_eq!(spelled_in(r#"note.code != "QUOTA_LOW""#), Some("QUOTA_LOW"));
    assert_eq!(spelled_in(r#""Follow the remedy of QUOTA_LOW.""#), None);

    for (path, code) in deciding_sources().filter(|(path, _)| path != TABLE) {
        assert_eq!(spelled_in(&code), None, "{path}: use `ProblemCode`");
    }

    // No report has these two, which are only events.
    let page = std::fs::read_to_string(root().join("docs/health.md")).unwrap();
    for name in codes.iter().filter(|name| !["REPLICAS_MISSING", "HOST_DOWN"].contains(name)) {
        assert!(words(&page).any(|word| word == *name), "docs/health.md does not explain {name}");
    }
}

/// The places where code searches or compares what is named like a message, or looks for several words in any
/// text. A search for a single character is allowed, since that is how paths and lists are read.
fn searches_in_messages(code: &str) -> Vec<String> {
    const MESSAGES: &str =
        "about why message remedy reason said output item note.text .text() error.to_string()";
    const SEARCHES: &str = ".contains( .starts_with( .ends_with( .strip_prefix( .strip_suffix( .find( .split( \
                            .split_once( .rsplit_once( == !=";
    let code =
        code.split_whitespace().collect::<Vec<_>>().join(" ").replace(" .", ".").replace(".as_str()", "");

    let mut found = vec![];
    for (at, search) in SEARCHES.split(' ').flat_map(|search| code.match_indices(search)) {
        let sought = code[at + search.len()..].trim_start();
        let literal = sought.strip_prefix('"').and_then(|rest| rest.split('"').next());
        let is_phrase = literal.map(str::trim).is_some_and(|text| {
            text.starts_with(char::is_alphabetic) && text.contains(' ') && words(text).count() > 1
        });
        let is_message = MESSAGES.split(' ').any(|name| code[..at].trim_end().ends_with(name));
        let is_text = literal.is_some() || search.starts_with('.') && !sought.starts_with(['\'', '|']);
        if is_phrase || is_message && is_text {
            found.push(code[at..].chars().take(60).collect());
        }
    }
    found
}

#[test]
fn no_decision_reads_the_text_of_a_message() {
    // Each of these files both prints and recognizes the words that another process has to find.
    const OWNERS: [&str; 2] = ["common/src/frozen_text.rs", "mirror/src/decisions/start.rs"];
    let refused = [
        "refusal.about.contains(text)",
        "note.text\n    .starts_with(UNSEEN)",
        r#"item.why.as_str() == "busy""#,
        r#"error.to_string().contains("promoted")"#,
        r#"line.ends_with("is down")"#,
    ];
    for code in refused {
        assert_eq!(searches_in_messages(code).len(), 1, "{code}");
    }
    for code in ["about.starts_with('/')", "reason != BlockReason::Busy", r#"line.strip_prefix("store = ")"#]
    {
        assert!(searches_in_messages(code).is_empty(), "{code}");
    }

    for (path, code) in deciding_sources().filter(|(path, _)| !OWNERS.contains(&path.as_str())) {
        let found = searches_in_messages(&code);
        assert!(found.is_empty(), "{path}: decide by an enum, and print it afterwards: {found:?}");
    }
}
