//! Finds out how this master was started, so that remedies name the commands that work here.

use master_core::Installation;
use std::sync::LazyLock;

pub static INSTALLATION: LazyLock<Installation> = LazyLock::new(|| {
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    // Only `cairn up` and the drills pass this option.
    if std::env::args_os().any(|word| word == "--die-with-parent") {
        Installation::Up
    } else if cgroups.lines().any(|line| line.ends_with("/cairn-master.service")) {
        Installation::Systemd
    } else if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
        Installation::Kubernetes
    } else {
        Installation::Other
    }
});
