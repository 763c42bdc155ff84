//! The `mountOptions` that a StorageClass or PersistentVolume may have. A privileged process gets them, so
//! only listed options are allowed.

use anyhow::{bail, ensure};

const ALLOWED_FLAGS: [&str; 14] = [
    "ro",
    "rw",
    "exec",
    "noexec",
    "noatime",
    "relatime",
    "nosuid",
    "nodev",
    "sync",
    "dirsync",
    "strict",
    "write_behind",
    "local_locks",
    "no_local_reads",
];
/// Options with a number, and its lowest and highest value. With a shorter `wait`, new workers would give up
/// so often while the masters are down that their keeper would end the mount.
const NUMERIC_OPTIONS: [(&str, u32, u32); 3] =
    [("wait", 20, 86_400), ("threads", 1, 64), ("read_ahead", 1, 65_536)];
/// Seconds for which calls wait for servers, unless `wait` says otherwise.
pub const WAIT_SECONDS_DEFAULT: u32 = 600;

/// Mount options that were validated against the allowlist.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct MountOptions(Vec<String>);

impl MountOptions {
    pub fn parse(lists: &[String]) -> anyhow::Result<MountOptions> {
        let words: Vec<String> = lists.iter().flat_map(|list| list.split(',')).map(String::from).collect();
        for word in words.iter().filter(|word| !ALLOWED_FLAGS.contains(&word.as_str())) {
            let (name, value) = word.split_once('=').unwrap_or((word, ""));
            let Some((_, least, most)) = NUMERIC_OPTIONS.iter().find(|(known, ..)| *known == name) else {
                let numbers = NUMERIC_OPTIONS.map(|(name, ..)| format!("{name}=N")).join(", ");
                bail!(
                    "mount option {word:?} is not allowed; allowed are {}, {numbers}",
                    ALLOWED_FLAGS.join(", ")
                );
            };
            let is_valid = value.parse().is_ok_and(|number| (*least..=*most).contains(&number));
            ensure!(is_valid, "mount option {word:?}: needs a number from {least} to {most}");
        }
        let options = MountOptions(words);
        ensure!(
            !options.has("write_behind")
                || !["strict", "sync", "dirsync"].iter().any(|word| options.has(word)),
            "mount option \"write_behind\" cannot be combined with strict, sync or dirsync"
        );
        Ok(options)
    }

    fn has(&self, flag: &str) -> bool {
        self.0.iter().any(|word| word == flag)
    }

    pub fn is_read_only(&self) -> bool {
        self.0.iter().rfind(|word| ["ro", "rw"].contains(&word.as_str())).is_some_and(|word| word == "ro")
    }

    pub fn is_noexec(&self) -> bool {
        self.0.iter().rfind(|word| word.ends_with("exec")).is_some_and(|word| word == "noexec")
    }

    pub fn wait_seconds(&self) -> u32 {
        self.0
            .iter()
            .rev()
            .find_map(|word| word.strip_prefix("wait=")?.parse().ok())
            .unwrap_or(WAIT_SECONDS_DEFAULT)
    }

    /// The list for `cairn mount -o`.
    pub fn for_worker(&self) -> String {
        let words = self.0.iter().map(String::as_str).chain(["allow_other", "nosuid", "nodev"]);
        words.collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str) -> anyhow::Result<MountOptions> {
        MountOptions::parse(&[list.into()])
    }

    #[test]
    fn only_listed_options_reach_a_worker() {
        let options = parse("rw,wait=70,noexec,ro").unwrap();
        assert_eq!(options.for_worker(), "rw,wait=70,noexec,ro,allow_other,nosuid,nodev");
        assert!(options.is_read_only() && options.is_noexec() && options.wait_seconds() == 70);
        for wrong in [
            "suid",
            "dev",
            "log=/etc/passwd",
            "root=/",
            "http=0.0.0.0:80",
            "wait=19",
            "threads=1 2",
            "wait",
            "",
        ] {
            let error = parse(&format!("ro,{wrong}")).unwrap_err().to_string();
            assert!(error.contains(&format!("{wrong:?}")), "{error}");
        }
        assert!(parse("write_behind,sync").is_err());
    }
}
