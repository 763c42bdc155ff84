//! What mounts add to the kernel's table of mounts, and what they remove from it.

use crate::support::cairn;
use crate::support::mounted_cluster::{MountedDirectory, is_mounted, unmount};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use ops::cluster::signal;
use std::fs::{self, File};
use std::process::{Child, Command};

/// The first signal unmounts, and the second ends the process although files are open.
fn end(process: &mut Child) {
    for name in ["TERM", "INT"] {
        signal(process.id(), name).unwrap();
    }
    until("the process does not end", || process.try_wait().unwrap().is_some());
}

#[test]
fn a_process_unmounts_only_its_own_mount() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let mut m = MountedDirectory::new(&[]);
    let _busy = File::create(m.at("file")).unwrap();
    assert!(Command::new("umount").arg("-l").arg(&m.point).status().unwrap().success());
    let mut new = m.mount_at(&m.point, &[]);
    until("the cluster is not mounted again", || m.at("file").exists());
    end(&mut m.process);
    assert!(m.at("file").exists(), "the new mount is gone");

    assert!(Command::new("mount").args(["-t", "tmpfs", "above"]).arg(&m.point).status().unwrap().success());
    fs::write(m.at("above"), "").unwrap();
    end(&mut new);
    let is_there = m.at("above").exists();
    unmount(&m.point);
    assert!(is_there, "the file system on top is gone");
    // The mount below has lost its process.
    unmount(&m.point);

    // A directory above the mount point gets another name.
    let old = m.point.with_extension("old");
    let moved = m.point.with_extension("moved");
    fs::create_dir_all(old.join("m")).unwrap();
    let mut process = m.mount_at(&old.join("m"), &[]);
    until("the cluster is not mounted", || old.join("m/file").exists());
    fs::rename(&old, &moved).unwrap();
    signal(process.id(), "TERM").unwrap();
    until("the process does not end", || process.try_wait().unwrap().is_some());
    assert!(!is_mounted(&moved.join("m")));
}

/// In a mount namespace, mount(8) finds the helper in `/sbin`, which is overlaid for that.
const THROUGH_MOUNT: &str = r#"
    cairn=$1 source=$2 dir=$3 sbin=$(realpath /sbin)
    mount -t tmpfs none "$dir"; cd "$dir"; mkdir upper work m
    mount -t overlay none -o "lowerdir=$sbin,upperdir=upper,workdir=work" "$sbin"
    ln -sf "$cairn" "$sbin/mount.cairn"
    show() { findmnt -no VFS-OPTIONS "$dir/m" | tr , '\n' | grep -xE 'nosuid|nodev' | xargs; umount "$dir/m"; }
    mount -t cairn -o defaults,acl,user_xattr,default_permissions,read_ahead=128,log="$dir/log" "$source" m; show
    mount -t cairn -o suid,dev,log="$dir/log" "$source" m; show
    echo "$source $dir/m cairn dev,log=$dir/log 0 0" > fstab
    mount --fstab fstab m; show
"#;

#[test]
fn mount_applies_the_options_of_fstab_and_is_silent() {
    if !require(&[Need::Root, Need::Fuse, Need::Program("unshare"), Need::Program("findmnt")]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let dir = tempfile::tempdir().unwrap();
    let source = format!("{}:{}", m.cluster.dir().display(), m.cluster.path(""));
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", THROUGH_MOUNT, "sh"]).arg(cairn()).arg(source).arg(dir.path());
    let out = command.output().unwrap();
    assert_eq!(String::from_utf8_lossy(&out.stdout), "nosuid nodev\n\nnosuid\n", "{out:?}");
}
