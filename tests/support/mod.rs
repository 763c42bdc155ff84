//! What the test programs `servers` and `system` share. Each of them defines the constant `HANG` and the
//! function `clusters_max`, which this module uses.

pub mod coded;
pub mod files;
pub mod gateway;
pub mod local_cluster;
pub mod mounted_cluster;
pub mod needs;
pub mod own_process;
pub mod permit;
pub mod races;
pub mod shared_cluster;
pub mod test_cluster;
pub mod wait;

use std::path::PathBuf;

/// The binary under test.
pub fn cairn() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_cairn"))
}

/// A runtime for the clients of one test.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// What a command has printed, without the notices by which it says what it waits for when it takes a second.
pub fn without_waits(printed: &[u8]) -> String {
    let text = String::from_utf8_lossy(printed);
    text.split_inclusive('\n').filter(|line| !line.starts_with("cairn: waiting for ")).collect()
}

/// The version that the program under test reports.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("CAIRN_COMMIT"));
