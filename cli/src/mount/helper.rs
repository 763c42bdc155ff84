//! The helpers `mount.cairn` and `umount.fuse.cairn`, which mount(8) and umount(8) run, also for fstab(5) and
//! systemd. Both are links to the `cairn` binary.

mod omitted;

use anyhow::{Context, bail};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::{Command, Stdio};

/// The names under which mount(8) and umount(8) run this binary.
const MOUNT_NAME: &str = "mount.cairn";
const UMOUNT_NAME: &str = "umount.fuse.cairn";
/// The exit status of mount(8) if the call was correct, but the file system could not be mounted.
const EXIT_MOUNT_FAILED: i32 = 32;

/// If the process was called by a helper's name, mounts or unmounts, and exits with a status as defined by
/// mount(8).
pub fn run_if_called() -> anyhow::Result<()> {
    let mut words = std::env::args_os();
    let called = words.next().unwrap_or_default();
    let words: Vec<OsString> = words.collect();
    match Path::new(&called).file_name().and_then(OsStr::to_str) {
        Some(MOUNT_NAME) => {}
        Some(UMOUNT_NAME) => match umount(words)? {},
        _ if is_from_mount_fuse(&words) => {}
        _ => return Ok(()),
    }
    let output = if words.iter().any(|word| word == "-v") { Stdio::inherit() } else { Stdio::null() };
    let is_mounted = match to_cairn_args(words)? {
        Some(words) => {
            let binary = std::env::current_exe().context("find the binary")?;
            Command::new(binary).args(words).stdout(output).status().context("run `cairn mount`")?.success()
        }
        None => true,
    };
    std::process::exit(if is_mounted { 0 } else { EXIT_MOUNT_FAILED })
}

/// Recognizes `cairn SPEC DIR -o OPTIONS`, which mount.fuse3(8) runs for the type `fuse.cairn`. SPEC contains
/// a colon or a slash, so it cannot be mistaken for a subcommand.
fn is_from_mount_fuse(words: &[OsString]) -> bool {
    let is_spec = |word: &str| !word.starts_with('-') && word.contains([':', '/']);
    matches!(words, [spec, _, flag, _] if flag == "-o" && spec.to_str().is_some_and(is_spec))
}

/// Unmounts on behalf of umount(8), with its options. Flushes write-behind changes first, because at shutdown
/// the network goes down soon afterwards. `-f` and `-l` skip the flush: they are for mounts with unreachable
/// servers.
fn umount(words: Vec<OsString>) -> anyhow::Result<!> {
    let point = words.first().context("usage: umount.fuse.cairn MOUNT-POINT, as umount(8) calls it")?;
    let is_urgent = |word: &OsString| {
        word.to_str().is_some_and(|word| word.starts_with('-') && word.contains(['f', 'l']))
    };
    if !words[1..].iter().any(is_urgent)
        && let Err(error) = rustix::fs::getxattr(Path::new(point), mount::SYNC_XATTR, &mut [0; 0])
        && error != Errno::NODATA
    {
        eprintln!("{UMOUNT_NAME}: the last changes may be lost: {error}");
    }
    let status = Command::new("umount").arg("-i").args(words).status().context("run umount")?;
    std::process::exit(status.code().unwrap_or(EXIT_MOUNT_FAILED))
}

/// Translates the helper's arguments `SPEC DIR [-sfnv] [-N namespace] [-o options] [-t type]` into arguments
/// of `cairn`. SPEC is `CLUSTER[:/DIRECTORY]`; the default directory comes from the credential file. Returns
/// `None` for a fake mount (`-f`).
fn to_cairn_args(words: Vec<OsString>) -> anyhow::Result<Option<Vec<OsString>>> {
    let mut words = words.into_iter();
    let mut places = vec![];
    let mut options = vec![];
    while let Some(word) = words.next() {
        match word.to_str() {
            Some("-o") => {
                let list = words.next().context("-o needs options")?;
                options.push(list.into_string().ok().context("the options are not UTF-8")?);
            }
            Some("-t" | "-N") => drop(words.next()),
            Some("-f") => return Ok(None),
            Some("-s") => options.push("sloppy".into()),
            Some("-n" | "-v") => {}
            Some(other) if other.starts_with('-') => bail!("{MOUNT_NAME}: {other} is not known"),
            _ => places.push(word),
        }
    }
    let [spec, point] = places.try_into().ok().with_context(|| {
        format!("usage: {MOUNT_NAME} CLUSTER[:/DIRECTORY] MOUNT-POINT [-o OPTIONS], as mount(8) calls it")
    })?;
    let spec = spec.into_string().ok().context("the name of the cluster is not UTF-8")?;
    let (cluster, root) = match spec.split_once(":/") {
        Some((cluster, root)) => (cluster.to_owned(), Some(format!("/{root}"))),
        None => (spec.clone(), None),
    };
    let mut all: Vec<OsString> = ["--cluster", &cluster, "mount", "--detach"].map(Into::into).into();
    if let Some(root) = root {
        all.extend(["--root".into(), root.into()]);
    }
    options.extend(omitted::options(&spec, point.as_ref(), &options).into_iter().map(String::from));
    all.extend(["--source".into(), spec.into()]);
    all.extend(options.into_iter().flat_map(|list| ["-o".into(), list.into()]));
    all.push(point);
    Ok(Some(all))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(words: &[&str]) -> Option<Vec<String>> {
        let words = to_cairn_args(words.iter().map(Into::into).collect()).unwrap()?;
        Some(words.into_iter().map(|word| word.into_string().unwrap()).collect())
    }

    #[test]
    fn the_cluster_and_its_directory_are_told_apart() {
        let of = |spec| translated(&[spec, "/mnt"]).unwrap();
        let head = |cluster, root| ["--cluster", cluster, "mount", "--detach", "--root", root];
        assert_eq!(of("a:1,b:2:/d/e")[..6], head("a:1,b:2", "/d/e"));
        assert_eq!(of("a:1,b:2:/")[..6], head("a:1,b:2", "/"));
        assert_eq!(of("/etc/cairn.toml:/d")[..6], head("/etc/cairn.toml", "/d"));
        assert_eq!(of("a:1"), ["--cluster", "a:1", "mount", "--detach", "--source", "a:1", "/mnt"]);
        assert_eq!(
            translated(&["a:1", "/mnt", "-o", "ro", "-n", "-t", "cairn"]).unwrap()[6..],
            ["-o", "ro", "/mnt"]
        );
        assert_eq!(translated(&["a:1", "/mnt", "-f"]), None);
        for bad in [&["a:1"][..], &["a", "b", "c"], &["a", "b", "-q"], &["a", "b", "-o"]] {
            assert!(to_cairn_args(bad.iter().map(Into::into).collect()).is_err(), "{bad:?}");
        }
    }
}
