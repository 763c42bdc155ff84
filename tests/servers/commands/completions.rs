//! Completion of command lines by a shell.

use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use std::path::Path;
use std::process::Command;

/// What bash offers for the last of these words, and what is printed in the terminal meanwhile.
fn offered(cluster: &Path, words: &[&str]) -> (Vec<String>, String) {
    let script = r#"
        source <(cairn completions bash)
        name=$(complete -p cairn); name=${name#*-F }; name=${name%% *}
        COMP_WORDS=(cairn "$@"); COMP_CWORD=$#; COMP_TYPE=9
        "$name" cairn "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD-1]}" 2>&3
        printf '%s\n' "${COMPREPLY[@]}"
    "#;
    let binaries = cairn().parent().unwrap().display().to_string();
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("exec 3>&2 2>/dev/null; {script}"), "bash"]).args(words);
    shell.env("PATH", format!("{binaries}:{}", std::env::var("PATH").unwrap()));
    let out = shell.env("CAIRN_CLUSTER", cluster).output().unwrap();
    let lines = String::from_utf8(out.stdout).unwrap();
    (lines.lines().map(str::to_owned).collect(), String::from_utf8(out.stderr).unwrap())
}

#[test]
fn paths_in_the_cluster_are_completed() {
    let mut c = TestCluster::start(1, 1);
    c.ok(&["mkdir", "/photos", "/photos/my cat"]);
    c.ok(&["touch", "/phone"]);
    let dir = c.cluster.dir().to_owned();
    let offered = |words: &[&str]| offered(&dir, words);
    let alone = |words: &[&str]| (words.iter().map(|word| word.to_string()).collect(), String::new());
    // Nothing is offered if the answer takes more than a moment.
    let answered = |words: &[&str]| {
        let mut found = alone(&[""]);
        until("no path is offered", || {
            found = offered(words);
            found != alone(&[""])
        });
        found
    };
    assert_eq!(answered(&["ls", "/ph"]), alone(&["/phone", "/photos/"]));
    assert_eq!(answered(&["rm", "-r", "/photos/"]), alone(&["/photos/my cat/"]));
    assert_eq!(answered(&["put", "/dev/null", "/pho"]), alone(&["/phone", "/photos/"]));
    assert_eq!(offered(&["mkd"]), alone(&["mkdir"]));
    c.cluster.stop_all().unwrap();
    assert_eq!(offered(&["ls", "/ph"]), alone(&[""]));
}
