//! Runs all commands of `docs/quick-start.md`.

use crate::support::cairn;
use crate::support::needs::{Need, require};
use crate::support::permit::Permit;
use std::path::Path;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// Stops what the page has started if one of its commands fails.
const CLEAN_UP: &str = "trap 'umount mnt; cairn down' ERR\n";

#[test]
fn the_commands_of_the_quick_start_work_as_typed() {
    let _permit = Permit::take();
    if !require(&[Need::Fuse]) {
        return;
    }
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/quick-start.md");
    let text = std::fs::read_to_string(page).unwrap();
    let blocks = text.split("```sh\n").skip(1).map(|block| block.split("```").next().unwrap());
    let typed: String = blocks.collect();
    assert!(typed.contains("cairn mount"), "{typed}");
    let dir = TempDir::new().unwrap();
    let bin = cairn().parent().unwrap().to_owned();
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    let log = dir.path().join("said.txt");
    let home = dir.path().join("home");
    std::fs::create_dir(&home).unwrap();
    let out = std::fs::File::create(&log).unwrap();
    let done = Command::new("bash")
        .args(["-ex", "-c", &format!("{CLEAN_UP}{typed}")])
        .current_dir(&home)
        .env("PATH", path)
        .env_remove("CAIRN_CLUSTER")
        .env("XDG_CONFIG_HOME", dir.path().join("config"))
        .stdin(Stdio::null())
        // To a file: background servers would keep a pipe open, so that it never ends.
        .stdout(out.try_clone().unwrap())
        .stderr(out)
        .status()
        .unwrap();
    assert!(done.success(), "{}", std::fs::read_to_string(&log).unwrap());
    assert_eq!(std::fs::read_dir(&home).unwrap().count(), 0, "the last section removes everything");
}
