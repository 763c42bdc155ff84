//! Commands in bind mounts, and in mounts that have left the table of mounts.

use crate::support::cairn;
use crate::support::mounted_cluster::MountedDirectory;
use crate::support::needs::{Need, require};
use std::process::Command;

#[test]
fn a_command_in_a_bind_mount_acts_on_the_bound_directory() {
    if !require(&[Need::Fuse, Need::Root]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let script = r#"
        mkdir -p 'mnt/a b/c' bound; echo top > mnt/f; echo bound > 'mnt/a b/c/f'
        mount --bind 'mnt/a b' bound; cd bound/c
        rm f; "$0" undelete f; "$0" cat f
        "$0" cat ../../f 2>&1 | grep -o 'leaves the mount'
        umount -l ../../bound
        "$0" cat f 2>&1 | grep -o 'deleted or unmounted'
    "#;
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "sh", "-ec", script]).arg(cairn()).env("CAIRN_CLUSTER", m.cluster.dir());
    let out = shell.current_dir(m.point.parent().unwrap()).output().unwrap();
    assert_eq!(out.stdout, b"bound\nleaves the mount\ndeleted or unmounted\n", "{out:?}");
}
