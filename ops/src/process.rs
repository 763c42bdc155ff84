//! Reads the state of processes from `/proc`.

use anyhow::Context;

/// The content of `/proc/PID/status`.
pub struct ProcessStatus(String);

impl ProcessStatus {
    /// `pid` is a process id, or `self`.
    pub fn read(pid: impl std::fmt::Display) -> std::io::Result<ProcessStatus> {
        std::fs::read_to_string(format!("/proc/{pid}/status")).map(ProcessStatus)
    }

    fn field(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
    }

    /// Whether the process is neither a zombie nor dead.
    pub fn is_alive(&self) -> bool {
        self.field("State").is_some_and(|state| !state.starts_with(['Z', 'X']))
    }

    pub fn resident_bytes(&self) -> anyhow::Result<u64> {
        Ok(self.field("VmRSS").context("no VmRSS")?.trim_end_matches(" kB").parse::<u64>()? * 1024)
    }

    /// A bit mask in which bit 0 stands for signal 1.
    pub fn ignored_signals(&self) -> u64 {
        self.field("SigIgn").and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_memory_and_ignored_signals_are_parsed() {
        let text = "State:\tS (sleeping)\nVmRSS:\t   12 kB\nSigBlk:\t0\nSigIgn:\t0000000000001001\n";
        let sleeping = ProcessStatus(text.into());
        assert!(sleeping.is_alive());
        assert_eq!(sleeping.resident_bytes().unwrap(), 12 * 1024);
        assert_eq!(sleeping.ignored_signals(), 0x1001);
        let zombie = ProcessStatus("State:\tZ (zombie)\n".into());
        assert!(!zombie.is_alive() && zombie.resident_bytes().is_err());
        assert_eq!(zombie.ignored_signals(), 0);
    }
}
