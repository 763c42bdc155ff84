//! Parses the state of a process from its files in `/proc`.

/// Flags of a process in `/proc/PID/stat`: `PF_FORKNOEXEC` and `PF_SIGNALED`.
pub const IS_FORKED: u64 = 0x40;
pub const IS_KILLED: u64 = 0x400;

/// The fields of `/proc/PID/stat` that the mount uses.
pub struct ProcessStat {
    pub name: String,
    pub is_dead: bool,
    pub parent_pid: u32,
    pub flags: u64,
    pub start_ticks: u64,
    pub is_thread: bool,
}

impl ProcessStat {
    pub fn parse(line: &str) -> Option<ProcessStat> {
        // Field 2 is the name in parentheses, which can contain anything.
        let (name, rest) = line.split_once(" (")?.1.rsplit_once(") ")?;
        let field = |number: usize| rest.split(' ').nth(number - 3);
        Some(ProcessStat {
            name: name.into(),
            is_dead: matches!(field(3)?, "Z" | "X"),
            parent_pid: field(4)?.parse().ok()?,
            flags: field(9)?.parse().ok()?,
            start_ticks: field(22)?.parse().ok()?,
            is_thread: field(38)? == "-1",
        })
    }
}

/// The value in the line `name: value` of a file such as `status` or `fdinfo`.
pub fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

/// Whether `status` shows one of these state letters, such as `Z` for a zombie.
pub fn has_state(status: &str, states: &[char]) -> bool {
    field(status, "State").is_some_and(|state| state.starts_with(states))
}

/// Whether the process has freed its memory, which an exit does before it closes the files.
pub fn is_exiting(status: &str) -> bool {
    field(status, "VmSize").is_none()
}

/// Whether the `uid_map` of another user namespace has this user of the reader's.
pub fn maps_user(map: &str, user: u32) -> bool {
    map.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        matches!(numbers[..], [_, first, count] if (first..first + count).contains(&user.into()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_has_the_users_of_its_outer_ranges() {
        let map = "         0       1000          1\n         1     100000      65536\n";
        assert_eq!(
            [0, 1000, 1001, 165_535, 165_536].map(|user| maps_user(map, user)),
            [false, true, false, true, false]
        );
    }
}
