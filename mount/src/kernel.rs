//! The kernel's side of a mount: its forms of attributes and errors, the programs behind its requests, its
//! settings, and its list of mounts. It holds no state of files or names, and imports no other folder.

pub(crate) mod attr;
pub(crate) mod callers;
pub(crate) mod connection;
mod errno;
pub(crate) mod identity;
mod interrupts;
pub(crate) mod isolation;
mod process;
pub(crate) mod procfs;
pub(crate) mod unmounter;

use common::FileId;
pub(crate) use errno::{Errno, Outcome};
pub(crate) use interrupts::{Interrupts, interruptible};
pub(crate) use process::{CallingProcess, Capability, is_killed, until_killed};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryName {
    pub directory: FileId,
    pub name: Vec<u8>,
}

impl EntryName {
    /// The form in which the client's name cache takes a name.
    pub fn as_key(&self) -> (FileId, &[u8]) {
        (self.directory, &self.name)
    }

    pub fn to_key(&self) -> (FileId, Vec<u8>) {
        (self.directory, self.name.clone())
    }
}

/// A version of Linux, or of the FUSE protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub major: u32,
    pub minor: u32,
}

/// A character has up to 4 bytes, and the masters accept 255 bytes.
const MOUNT_NAME_CHARS_MAX: usize = 60;

/// Whether a FUSE file system is mounted on a directory.
pub fn is_mounted(point: &Path) -> io::Result<bool> {
    Ok(fuse_mount_at(point)?.is_some())
}

/// Whether the kernel honours the invalidation of a negative dentry. Some releases from 6.19 to 7.1 ignore
/// it.
pub(crate) fn invalidates_negative_entries() -> bool {
    const FIRST_FAULTY: Version = Version { major: 6, minor: 19 };
    const LAST_FAULTY: Version = Version { major: 7, minor: 1 };
    static DROPS: LazyLock<bool> =
        LazyLock::new(|| !(FIRST_FAULTY..=LAST_FAULTY).contains(&kernel_version()));
    *DROPS
}

fn kernel_version() -> Version {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().unwrap_or(0));
    Version { major: numbers.next().unwrap_or(0), minor: numbers.next().unwrap_or(0) }
}

/// A line of `mountinfo`.
pub struct MountEntry {
    /// The kernel reuses `id` and `device` after an unmount.
    pub id: String,
    pub parent_id: String,
    pub(crate) device: String,
    /// The directory of the file system that appears at `point`. It differs from `/` only for a bind mount.
    pub root: PathBuf,
    pub point: PathBuf,
    /// The type of the file system: `fuse.cairn` for a cluster.
    pub fs_type: String,
    /// The mount source, as in the first column of fstab.
    pub source: String,
    pub is_read_only: bool,
    /// The user who has mounted a FUSE file system.
    pub(crate) owner_uid: Option<u32>,
}

/// Where clusters are mounted on this machine, and the source of each mount.
pub fn mounts() -> io::Result<Vec<(PathBuf, String)>> {
    Ok(cluster_mounts(mount_entries()?))
}

fn cluster_mounts(entries: Vec<MountEntry>) -> Vec<(PathBuf, String)> {
    let clusters = entries.into_iter().filter(|entry| entry.fs_type == "fuse.cairn");
    clusters.map(|entry| (entry.point, entry.source)).collect()
}

pub(crate) fn mount_entries() -> io::Result<Vec<MountEntry>> {
    Ok(parse_mountinfo(&std::fs::read("/proc/self/mountinfo")?))
}

pub fn parse_mountinfo(text: &[u8]) -> Vec<MountEntry> {
    text.split(|byte| *byte == b'\n').filter_map(parse_mount_entry).collect()
}

fn parse_mount_entry(line: &[u8]) -> Option<MountEntry> {
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let [id, parent_id, device, root, point, options, ref rest @ ..] = fields[..] else { return None };
    let separator = rest.iter().position(|field| *field == b"-")?;
    let [_, kind, source, ref rest @ ..] = rest[separator..] else { return None };

    let text = |field| unescape(field).to_string_lossy().into_owned();
    let [id, parent_id, device, kind, source] = [id, parent_id, device, kind, source].map(text);
    let [root, point] = [root, point].map(|field| PathBuf::from(unescape(field)));
    let super_options = String::from_utf8_lossy(rest.first().copied().unwrap_or_default());
    let owner = super_options.split(',').find_map(|option| option.strip_prefix("user_id=")?.parse().ok());
    let is_read_only = options.starts_with(b"ro");

    Some(MountEntry {
        id,
        parent_id,
        device,
        root,
        point,
        fs_type: kind,
        source,
        is_read_only,
        owner_uid: owner,
    })
}

/// Decodes a field of `mountinfo`, which has blanks and backslashes as a backslash with three octal digits.
fn unescape(mut field: &[u8]) -> OsString {
    let mut plain = vec![];
    while let [first, rest @ ..] = field {
        let digits = rest.get(..3).filter(|_| *first == b'\\');
        let escaped = digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        plain.push(escaped.unwrap_or(*first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(plain)
}

/// The name of this mount in lists of locks: machine, keeper, directory.
pub(crate) fn mount_name(point: &Path) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = format!("{} {} {}", host.trim(), std::os::unix::process::parent_id(), point.display());
    name.chars().take(MOUNT_NAME_CHARS_MAX).collect()
}

/// Sets how much the kernel reads ahead in sequential reads. With its default of 128 KiB, program and servers
/// would mostly wait for each other.
pub(crate) fn set_read_ahead(point: &Path, kib: u32) -> io::Result<()> {
    let device = fuse_mount_at(point)?.ok_or_else(not_mounted_error)?.device;
    std::fs::write(format!("/sys/class/bdi/{device}/read_ahead_kb"), kib.to_string())
}

/// The FUSE file system that is mounted on a directory, if there is one. It comes from `mountinfo`, since a
/// system call on the directory itself would be a request to this mount.
pub fn fuse_mount_at(point: &Path) -> io::Result<Option<MountEntry>> {
    // Of several mounts on one directory, the last is on top.
    let seen = mount_entries()?.into_iter().rfind(|entry| entry.point.as_os_str() == point.as_os_str());
    Ok(seen.filter(|entry| entry.fs_type.starts_with("fuse")))
}

pub(crate) fn not_mounted_error() -> io::Error {
    io::Error::other("it is not in /proc/self/mountinfo")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_of_clusters_are_found_with_their_source() {
        let mounts = "22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
            30 22 0:40 / /mnt/a\\040b rw,nosuid - fuse.cairn /home/me/my\\040data rw,user_id=0\n\
            31 22 0:41 / /mnt/s rw,nosuid - fuse.sshfs host: rw\n";
        assert_eq!(
            cluster_mounts(parse_mountinfo(mounts.as_bytes())),
            [("/mnt/a b".into(), "/home/me/my data".into())]
        );
    }
}
