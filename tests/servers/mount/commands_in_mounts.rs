//! Commands that get paths through a mount.

use crate::support::cairn;
use crate::support::mounted_cluster::{MountedCluster, MountedDirectory};
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

/// A user's shell.
#[derive(Clone, Copy)]
struct Shell<'a> {
    cluster: Option<&'a Path>,
    dir: &'a Path,
}

impl Shell<'_> {
    fn run(self, line: &str) -> Output {
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("cairn() {{ \"$0\" \"$@\"; }}; {line}")]).arg(cairn());
        shell.current_dir(self.dir).env("PWD", self.dir).env_remove("CAIRN_CLUSTER");
        shell.envs(self.cluster.map(|cluster| ("CAIRN_CLUSTER", cluster))).output().unwrap()
    }

    #[track_caller]
    fn ok(self, line: &str) -> String {
        let out = self.run(line);
        assert!(out.status.success(), "{line}: {}", String::from_utf8_lossy(&out.stderr));
        String::from_utf8(out.stdout).unwrap()
    }

    #[track_caller]
    fn refused(self, line: &str, why: &str) {
        let out = self.run(line);
        let said = String::from_utf8_lossy(&out.stderr);
        assert!(out.status.code() == Some(1) && said.contains(why), "{line}: {said}");
    }
}

#[test]
fn a_path_in_a_mount_means_what_it_means_to_the_shell() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&["--write-behind"]);
    let top = m.cluster.path("");
    let ann = m.at("home/ann");
    let sh = Shell { cluster: Some(m.cluster.dir()), dir: &ann };
    Shell { dir: &m.point, ..sh }
        .ok("mkdir -p build home/ann/build; echo team > build/f; echo ann > home/ann/note");
    assert_eq!(sh.ok("rm note; cairn undelete \"$PWD/note\"; cat note"), "ann\n");
    assert_eq!(sh.ok("cairn rm -r build; cairn ls; cairn cat ../../build/f"), "note\nteam\n");
    assert_eq!(sh.ok(&format!("cairn cat {top}/build/f")), "team\n");
    assert_eq!(
        sh.ok("echo put | cairn put - new; cairn cp new copy; cairn mv copy ..; cairn get ../copy -"),
        "put\n"
    );
    assert_eq!(sh.ok("echo file > @f1; cairn cat @f1"), "file\n");
    assert_eq!(Shell { cluster: None, ..sh }.ok("cairn cat note"), "ann\n");
    assert_eq!(
        Shell { cluster: None, dir: Path::new("/") }.ok(&format!("cairn cat {}/note", ann.display())),
        "ann\n"
    );

    // Links lead where the kernel follows them, and are deleted themselves.
    symlink(m.at("build"), ann.join("link")).unwrap();
    assert_eq!(
        sh.ok("cairn cat link/f link/../home/ann/note; cairn rm -r link; cat ../../build/f"),
        "team\nann\nteam\n"
    );
    symlink(format!("{top}/build/f"), ann.join("astray")).unwrap();
    sh.refused("cairn truncate astray 0", "leaves the mount");
    sh.refused("cairn get astray ../fetched", "elsewhere in the mount");
    sh.refused("cairn rm note ../../../build", "leaves the mount");
    sh.refused("cairn rm -r .", "not as `.` or `..`");
    sh.refused("mkdir gone; cd gone; rmdir ../gone; cairn rm -rf note", "working directory");
    assert_eq!(sh.ok("cat note ../../build/f"), "ann\nteam\n");

    assert!(
        sh.ok("cairn admin policy . --trash on")
            .starts_with(&format!("changed the policy of {top}/home/ann\n"))
    );
    assert!(
        sh.ok("cairn admin quota .. --bytes 1G").starts_with(&format!("changed the quota of {top}/home\n"))
    );
    assert!(sh.ok("cairn df").ends_with(&format!("  {top}/home/ann\n")));
    let restored = sh.ok("cairn snapshot create . s >&2; rm note; cairn snapshot restore . s note; cat note");
    assert_eq!(restored, "ann\n");
    assert_eq!(sh.ok("cd .snapshot/s; cairn cp -a note ../../old; cat ../../old"), "ann\n");

    // Another directory has the path of the mounted one now.
    let outside = Shell { dir: Path::new("/"), ..sh };
    outside.ok(&format!(
        "cairn mv {top} {top}.moved; cairn mkdir -p {top}/home/ann; cairn append {top}/home/ann/note x"
    ));
    assert_eq!(sh.ok("cairn cat note"), "ann\n");
}

#[test]
fn a_command_stays_in_its_cluster_and_within_its_rights() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    let point = m.point.display();
    let home = m.point.parent().unwrap();
    let sh = Shell { cluster: Some(m.cluster.dir()), dir: &m.point };
    let outside = Shell { dir: home, ..sh };
    sh.ok("mkdir ann bob; echo ann > ann/f; echo bob > bob/f; echo top > f; echo only > only");
    assert_eq!(outside.ok("cairn cat f"), "top\n");

    outside.ok(&format!("cairn admin client add ann --path {point}/ann/."));
    let file = home.join("ann.toml");
    assert!(fs::read_to_string(&file).unwrap().contains("path = \"/ann\""));
    let limited = Shell { cluster: Some(&file), ..sh };
    assert_eq!(limited.ok("cairn cat ann/f"), "ann\n");
    limited.refused("cairn cat bob/f", "outside of /ann");
    let of_ann = m.again_as(&file, "ann", &[]);
    let in_ann = Shell { cluster: None, dir: &of_ann.point };
    assert_eq!(in_ann.ok("rm f; cairn undelete f; cairn cat f"), "ann\n");
    assert_eq!(Shell { dir: &of_ann.point, ..sh }.ok("cairn cat f"), "ann\n");

    // The cluster has the path of its own mount point.
    outside.ok(&format!("cairn mkdir -p @f1{point}; cairn append @f1{point}/f own"));
    assert_eq!(outside.ok(&format!("cairn cat {point}/f {point}/only")), "ownonly\n");
    outside.ok(&format!("cairn rm {point}/f; cairn undelete {point}/f; cairn touch {point}/new"));
    outside.refused(&format!("cairn rm {point}/only"), "through the mount this is /only");
    assert_eq!(sh.ok(&format!("cat f only; ls .{point}")), "top\nonly\nf\nnew\n");
}

#[test]
fn a_mount_of_another_cluster_is_refused() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let other = TestCluster::start(1, 1);
    let m = MountedDirectory::new(&[]);
    let sh = Shell { cluster: Some(other.cluster.dir()), dir: &m.point };
    sh.ok("touch f; cairn touch /f");
    sh.refused("cairn rm f", "is a mount of cluster");
    sh.refused("cairn rm \"$PWD/f\"", "in the cluster itself, write @f1/");
    assert_eq!(sh.ok("ls; cairn ls /"), "f\nf\n");
}
