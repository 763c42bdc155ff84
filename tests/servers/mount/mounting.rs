//! What `cairn mount` accepts and says.

use crate::support::mounted_cluster::{MountedCluster, is_mounted, unmount};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use crate::support::{cairn, without_waits};
use std::fs::{self};
use std::io::ErrorKind;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

/// Mounts in the background, and returns what the command has said.
fn mount_detached(m: &MountedCluster, point: &Path) -> (String, String) {
    let mut command = Command::new(cairn());
    command.arg("--cluster").arg(m.cluster.dir()).args(["mount", "--detach"]).arg(point);
    if !rustix::process::geteuid().is_root() {
        // The mount of an ordinary user warns that it cannot set the kernel's read-ahead.
        command.env("CAIRN_LOG", "error");
    }
    let out = command.output().unwrap();
    assert!(out.status.success(), "{out:?}");
    (without_waits(&out.stdout), without_waits(&out.stderr))
}

#[test]
fn the_command_for_umount_can_be_pasted_and_an_empty_log_is_removed() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(1, 1, &[]);
    let point = m.point.with_file_name("Ann's mount");
    fs::create_dir(&point).unwrap();
    let (said, _) = mount_detached(&m, &point);
    let log = Path::new(said.trim_end().rsplit_once("logged to ").unwrap().1);
    assert!(log.exists(), "{said}");
    let command = said.split('`').nth(1).unwrap();
    let pasted =
        || Command::new("sh").args(["-c", command]).stderr(Stdio::null()).status().unwrap().success();
    until(&format!("a shell does not accept {command}"), pasted);
    until("the empty log stays", || !log.exists());
    m.end();
}

#[test]
fn a_mount_warns_of_files_that_it_hides() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(1, 1, &[]);
    let point = m.point.with_file_name("used");
    fs::create_dir(&point).unwrap();
    let (_, empty) = mount_detached(&m, &point);
    unmount(&point);
    for name in ["b", "a"] {
        fs::write(point.join(name), "").unwrap();
    }
    let (_, used) = mount_detached(&m, &point);
    unmount(&point);
    assert_eq!(empty, "");
    assert!(used.contains("2 entries") && used.contains("\"a\""), "{used}");
    m.end();
}

#[test]
fn options_are_taken_or_refused_by_name() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(1, 3, &["-o", "noexec,_netdev,nosuid"]);
    fs::create_dir(m.at("d")).unwrap();
    fs::write(m.at("d/program"), b"#!/bin/sh\n").unwrap();
    fs::set_permissions(m.at("d/program"), fs::Permissions::from_mode(0o755)).unwrap();
    let error = Command::new(m.at("d/program")).status().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    m.end();

    let cairn_mount = |args: &[&str], point: &Path| {
        let mut command = Command::new(cairn());
        command.arg("--cluster").arg(m.cluster.dir()).arg("mount").args(args).arg(point);
        command.output().unwrap()
    };
    let refused = cairn_mount(&["-o", "nosuid,nonsense"], &m.point);
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("nonsense"), "{refused:?}");
    assert!(!is_mounted(&m.point));
    // Mounts a directory of the cluster, named without a slash, in the background and read-only. The mount
    // point is given by a link to it, with a slash at its end, as shells complete it.
    let log = m.cluster.dir().join("mount.log");
    let link = m.cluster.dir().join("link");
    symlink(&m.point, &link).unwrap();
    let options = ["--detach", "--read-only", "--root", "d", "--log", log.to_str().unwrap()];
    let done = cairn_mount(&options, &link.join(""));
    assert!(done.status.success(), "{done:?}");
    assert_eq!(fs::read(m.at("program")).unwrap(), b"#!/bin/sh\n");
    let error = fs::write(m.at("x"), b"").unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EROFS));
    assert!(log.exists());
    let unmount = || {
        unmount(&m.point);
        until("the cluster is still mounted", || !is_mounted(&m.point));
    };
    unmount();
    // As mount(8) calls it.
    let helper = m.cluster.dir().join("mount.cairn");
    symlink(cairn(), &helper).unwrap();
    let spec = format!("{}:/d", m.cluster.dir().join("cluster.toml").display());
    let done =
        Command::new(&helper).arg(&spec).arg(&m.point).args(["-n", "-o", "ro,_netdev"]).output().unwrap();
    assert!(done.status.success(), "{done:?}");
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(
        mounts.lines().any(|line| line.starts_with(&format!("{spec} "))),
        "its source is shown: {mounts}"
    );
    assert_eq!(fs::read(m.at("program")).unwrap(), b"#!/bin/sh\n");
    unmount();
}
