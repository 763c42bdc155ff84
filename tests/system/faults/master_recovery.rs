//! Two of three masters are lost for good, and the third one had been down before. A new master continues
//! with the data of the third, and with what the chunkservers know.

use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use common::limits::REPORTED_CHUNKS_MAX;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const AFTER: &[u8] = b"made when the last master was away";
/// More chunks than a store reports at a time.
const MANY: usize = REPORTED_CHUNKS_MAX + 100;

/// Makes the directory of a new master from the data in another one.
pub fn recover(config: &Path, from: &Path) -> (bool, String) {
    recover_with(config, from, None)
}

/// Recovers a master. A recovery from a backup needs the credential file of a master.
pub fn recover_with(config: &Path, from: &Path, credential: Option<&Path>) -> (bool, String) {
    let credential = credential.map(|file| ["--credential", file.to_str().unwrap()]);
    let out = recover_by(config, from, credential.as_ref().map_or(&[], |words| &words[..]));
    (out.status.success(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
}

fn recover_by(config: &Path, from: &Path, words: &[&str]) -> Output {
    let mut command = Command::new(cairn());
    command.arg("master").arg("--config").arg(config).arg("--recover").arg(from).args(words);
    command.output().unwrap()
}

/// Writes the configuration of master 4, which takes the address of another one. Returns its path.
pub fn configure_new_master(c: &TestCluster, address_of: usize) -> PathBuf {
    let home = c.cluster.dir().join("m4");
    std::fs::create_dir(&home).unwrap();
    let client = c.cluster.client_file().unwrap();
    let cluster = client.cluster;
    let listen = &client.masters[address_of];
    let data = home.join("data");
    let text = format!("id = 4\ncluster = \"{cluster}\"\nlisten = \"{listen}\"\ndir = {data:?}\n");
    std::fs::write(home.join("config.toml"), text).unwrap();
    home.join("config.toml")
}

#[test]
fn a_cluster_can_be_recovered_from_one_outdated_master() {
    let mut c = TestCluster::start(3, 4);
    let dir = c.cluster.dir().to_owned();
    let credential = dir.join("cs1/data/credential.toml");
    let first_credential = std::fs::read(&credential).unwrap();
    let local = dir.join("after");
    std::fs::write(&local, AFTER).unwrap();
    let many = dir.join("many");
    std::fs::create_dir(&many).unwrap();
    (0..MANY).for_each(|n| std::fs::write(many.join(format!("{n}")), n.to_string()).unwrap());
    c.ok(&["put", "-r", many.to_str().unwrap(), "/many"]);
    c.ok(&["append", "/log", "one "]);
    // The others do not wait for the third master.
    let third = c.cluster.master_config("m3").unwrap().listen;
    until("the third master lacks files", || {
        c.runtime
            .block_on(c.client.admin().status_of(&third))
            .is_some_and(|status| status.chunks == MANY as u64 + 1)
    });
    c.cluster.kill("m3").unwrap();

    // The third master lacks these changes: more data, a new file, and a moved chunk.
    c.ok(&["append", "/log", "two "]);
    c.ok(&["put", local.to_str().unwrap(), "/after"]);
    c.ok(&["admin", "drain", "2", "--wait"]);
    c.ok(&["append", "/log", "three "]);
    for master in ["m1", "m2"] {
        c.cluster.kill(master).unwrap();
    }

    let listen = c.cluster.client_file().unwrap().masters[2].clone();
    let home = dir.join("m4");
    std::fs::create_dir(&home).unwrap();
    let cluster = c.cluster.client_file().unwrap().cluster;
    let text = |id| {
        format!("id = {id}\ncluster = \"{cluster}\"\nlisten = \"{listen}\"\ndir = {:?}\n", home.join("data"))
    };
    let config = home.join("config.toml");
    let old = dir.join("m3/data");
    std::fs::write(&config, text(3)).unwrap();
    let (done, said) = recover(&config, &old);
    assert!(!done && said.contains("one that no master of this cluster had"), "{said}");
    std::fs::write(&config, text(4)).unwrap();
    let others = home.join("data/log/0000");
    std::fs::create_dir_all(others.parent().unwrap()).unwrap();
    std::fs::write(&others, "somebody's").unwrap();
    let (done, said) = recover(&config, &old);
    assert!(!done && said.contains("is not empty"), "{said}");
    assert_eq!(std::fs::read(&others).unwrap(), b"somebody's");
    std::fs::remove_dir_all(home.join("data")).unwrap();
    let (done, said) = recover(&config, &old);
    println!("{said}");
    assert!(done && said.contains("each now a file in /lost+found: 1\n"), "{said}");
    c.cluster.start("m4").unwrap();

    let cat = |c: &TestCluster, path: &str| String::from_utf8(c.cairn(&["cat", path]).stdout).unwrap();
    until("acknowledged data is missing", || cat(&c, "/log") == "one two three ");
    let found = String::from_utf8(c.ok(&["ls", "/lost+found"])).unwrap();
    assert_eq!(cat(&c, &format!("/lost+found/{}", found.trim())).as_bytes(), AFTER);
    for n in [0, REPORTED_CHUNKS_MAX / 2, MANY - 1] {
        assert_eq!(cat(&c, &format!("/many/{n}")), n.to_string());
    }
    c.ok(&["append", "/log", "four "]);
    c.ok(&["put", local.to_str().unwrap(), "/after"]);

    // The lost masters return. No chunkserver may follow them. Seconds after a recovery, chunkservers get
    // certificates that these masters refuse, so one is put back to the moment before that.
    until("a chunkserver does not hear of the recovery", || {
        std::fs::read_to_string(dir.join("cs1/data/meta.toml")).unwrap().contains("generation = ")
    });
    for name in ["m4", "cs1"] {
        c.cluster.kill(name).unwrap();
    }
    std::fs::write(&credential, first_credential).unwrap();
    for name in ["m1", "m2", "cs1"] {
        c.cluster.start(name).unwrap();
    }
    let log = dir.join("cs1/log.txt");
    until("a chunkserver does not notice the outdated masters", || {
        std::fs::read_to_string(&log).unwrap().contains("older than the last recovery")
    });
    for master in ["m1", "m2"] {
        c.cluster.kill(master).unwrap();
    }
    c.cluster.start("m4").unwrap();
    until("the recovered master does not continue", || cat(&c, "/log") == "one two three four ");
    assert_eq!(cat(&c, "/after").as_bytes(), AFTER);
}

/// A store was down when programs wrote to the others. Now these are lost, together with the masters.
#[test]
fn outdated_copies_are_listed_and_used_only_if_that_is_accepted() {
    let mut c = TestCluster::start(1, 3);
    c.ok(&["append", "/log", "old "]);
    // A store that was slow for a moment has been left out.
    until("a replica is missing", || c.cairn(&["admin", "repair", "--wait"]).status.success());
    c.cluster.kill("cs3").unwrap();
    c.ok(&["append", "/log", "new "]);
    let lost = ["cs1", "cs2"].map(|name| c.cluster.store(name).unwrap().unwrap().to_string());
    for name in ["cs1", "cs2", "m1"] {
        c.cluster.kill(name).unwrap();
    }
    c.cluster.start("cs3").unwrap();

    let config = configure_new_master(&c, 0);
    let old = c.cluster.dir().join("m1/data");
    let mut words = vec!["--accept-loss", lost[0].as_str(), "--accept-loss", lost[1].as_str(), "--json"];
    let out = recover_by(&config, &old, &words);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let done: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    println!("{done}");
    let log = serde_json::json!(["/log"]);
    assert_eq!((&done["outdated"], &done["missing"], &done["outdated_used"]), (&log, &log, &false.into()));
    assert!(done["to_do"].as_str().unwrap().contains("--accept-outdated"));

    std::fs::remove_dir_all(config.with_file_name("data")).unwrap();
    *words.last_mut().unwrap() = "--accept-outdated";
    let out = recover_by(&config, &old, &words);
    let said = String::from_utf8(out.stdout).unwrap();
    println!("{said}");
    assert!(said.contains("files with old contents") && said.contains("\n  /log\n"), "{said}");
    c.cluster.start("m4").unwrap();
    until("the old contents cannot be read", || c.cairn(&["cat", "/log"]).stdout == b"old ");
}
