//! Keeps the other tests of this program away from the open files of one.

use super::permit::Permit;
use std::process::{Command, Stdio};

/// Is set in a process that runs a single test.
const OWN_PROCESS: &str = "CAIRN_OWN_PROCESS";

/// Runs the calling test in a process of its own. Returns `false` in that process, which goes on with the
/// test.
///
/// Each program that another test starts gets copies of all open files, and closes them before it begins. On
/// a mount, that sends what was written to the file, and the program waits for as long as the mount does.
pub fn has_run_in_own_process() -> bool {
    // A thread has the name of its test. The main thread runs tests only if no others run beside them.
    let test = std::thread::current().name().expect("this is the thread of a test").to_owned();
    if test == "main" || std::env::var_os(OWN_PROCESS).is_some() {
        return false;
    }
    let _permit = Permit::take();
    let mut own = Command::new(std::env::current_exe().unwrap());
    own.args([&test, "--exact", "--nocapture"]).env(OWN_PROCESS, "1");
    let out = own.stdin(Stdio::null()).output().unwrap();
    let said = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    assert!(out.status.success() && said.contains(" 1 passed"), "{said}");
    true
}
