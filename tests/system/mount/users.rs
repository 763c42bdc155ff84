//! Mounts that several users share: permissions and owners.

use crate::support::mounted_cluster::{MountedCluster, Two};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use std::fs::{self, File, FileTimes, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, fchown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

/// The kernel must check whether a program may open a file, even if it believes that the file does not exist.
#[test]
fn permissions_hold_for_files_that_were_created_elsewhere() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &["--allow-other"]);
    let made = |path: &str| {
        let made = async {
            m.client.create_with(path.as_bytes(), b"secret").await?;
            m.client.set_attr(path.as_bytes(), Some(0o600), None).await
        };
        m.runtime.block_on(made).unwrap();
    };
    for (n, redirection) in ["3<>$1", "3>$1", "3>>$1"].into_iter().enumerate() {
        let dir = m.at(&n.to_string());
        fs::create_dir(&dir).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).unwrap();
        made(&format!("/{n}/f"));
        let open = |uid| {
            let script = format!("exec {redirection}");
            let mut shell = Command::new("sh");
            shell.args(["-c", &script, "sh"]).arg(dir.join("f")).uid(uid).gid(uid).stderr(Stdio::null());
            shell.status().unwrap().success()
        };
        assert!(!open(65534), "{redirection} by nobody");
        assert_eq!(fs::read(dir.join("f")).unwrap(), b"secret", "{redirection} by nobody");
        assert!(open(0), "{redirection} by root");
    }

    // An access control list lets one more user in, on each mount, and new files inherit it.
    let other = m.again("other", &["--allow-other"]);
    let list =
        [(1, 7, 0), (2, 5, 1000), (4, 0, 0), (16, 5, 0), (32, 0, 0u32)].map(|(tag, permissions, id)| {
            let [a, b, c, d] = id.to_le_bytes();
            [tag, 0, permissions, 0, a, b, c, d]
        });
    let list = [&[2, 0, 0, 0], list.as_flattened()].concat();
    fs::create_dir(m.at("shared")).unwrap();
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        rustix::fs::setxattr(m.at("shared"), name, &list, rustix::fs::XattrFlags::empty()).unwrap();
    }
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
    assert_eq!(mode(&m.at("shared")), 0o750);
    fs::write(m.at("shared/f"), b"secret").unwrap();
    assert_eq!(mode(&m.at("shared/f")), 0o640);
    let reads = |point: &Path, uid| {
        let mut cat = Command::new("cat");
        cat.arg(point.join("shared/f")).uid(uid).gid(uid).stdout(Stdio::null()).stderr(Stdio::null());
        cat.status().unwrap().success()
    };
    for point in [&m.point, &other.point] {
        assert!(reads(point, 1000) && !reads(point, 1001), "{}", point.display());
    }
    fs::set_permissions(m.at("shared/f"), fs::Permissions::from_mode(0o600)).unwrap();
    assert!(!reads(&m.point, 1000), "the mode limits the list");
    until("the other mount still lets the user in", || !reads(&other.point, 1000));
}

#[test]
fn writes_truncations_and_new_owners_remove_set_id_bits() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    const SET: u32 = 0o6777;
    let m = MountedCluster::start(1, 3, &["--allow-other"]);
    let path = m.at("f");
    let file = File::create(&path).unwrap();
    fs::set_permissions(&m.point, fs::Permissions::from_mode(0o777)).unwrap();
    let mode = || fs::metadata(m.at("f")).unwrap().mode() & 0o7777;
    let set = || fs::set_permissions(m.at("f"), fs::Permissions::from_mode(SET)).unwrap();
    let nobody = |script: &str| {
        let mut shell = Command::new("sh");
        let done = shell.args(["-ec", script, "sh"]).arg(m.at("f")).uid(65534).gid(65534).status().unwrap();
        assert!(done.success(), "{script}");
    };

    // Writes to a new write-only file bypass the page cache. Those to a file that was opened later use it.
    set();
    file.write_all_at(b"root", 0).unwrap();
    file.sync_all().unwrap();
    assert_eq!(mode(), SET, "root keeps the bits");
    drop(file);
    for script in [
        "printf more >> $1",
        "dd if=/dev/zero of=$1 bs=5 count=1 seek=1 conv=notrunc 2>/dev/null",
        ": > $1",
        "truncate -s 5000 $1",
        "fallocate -l 9000 $1",
        "cp $1 $1.copy; cat $1.copy > $1",
    ] {
        set();
        nobody(script);
        assert_eq!(mode(), SET & 0o777, "after {script}");
    }
    let own = "umask 0; exec 3>$1.new; chmod 6777 $1.new; printf new >&3; exec 3>&-";
    nobody(own);
    assert_eq!(fs::metadata(m.at("f.new")).unwrap().mode() & 0o7777, 0o777, "its own user, too");
    set();
    nobody("cat $1 >/dev/null");
    assert_eq!(mode(), SET, "a read removes nothing");
    std::os::unix::fs::chown(&path, Some(1), None).unwrap();
    assert_eq!(mode(), SET & 0o777, "the file has another owner");

    // Without group execute, the bit does not mean set-group-ID.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o2666)).unwrap();
    std::os::unix::fs::chown(&path, Some(65534), Some(65534)).unwrap();
    nobody("printf more >> $1");
    assert_eq!(mode(), 0o2666);
    // On a directory, the bit decides to which group new files belong.
    fs::create_dir(m.at("d")).unwrap();
    fs::set_permissions(m.at("d"), fs::Permissions::from_mode(0o2777)).unwrap();
    std::os::unix::fs::chown(m.at("d"), Some(1), Some(1)).unwrap();
    assert_eq!(fs::metadata(m.at("d")).unwrap().mode() & 0o7777, 0o2777);
}

/// In a directory like `/tmp`, only the owner of a file may remove or replace it. The kernel checks this with
/// what it has cached, and the masters check the current file.
#[test]
fn files_of_others_cannot_be_removed_from_a_sticky_directory() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    const MINE: u32 = 1001;
    const HIS: u32 = 1002;
    let two = Two::of(MountedCluster::start(1, 3, &["--allow-other"]), &["--allow-other"]);
    fs::create_dir(two.a("tmp")).unwrap();
    fs::set_permissions(two.a("tmp"), Permissions::from_mode(0o1777)).unwrap();
    let does = |uid: u32, script: &str, path: &Path| {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script, "sh"]).arg(path).uid(uid).gid(uid).current_dir("/").stderr(Stdio::null());
        shell.status().unwrap().success()
    };
    for n in 0..3 {
        // The file was created elsewhere, and this kernel believes that it does not exist.
        let here = two.a(&format!("tmp/over{n}"));
        let there = two.b(&format!("tmp/over{n}"));
        assert!(does(MINE, "echo mine > $1.mine", &there));
        assert!(does(HIS, "echo his > $1", &here));
        assert!(!does(MINE, "exec mv -fT $1.mine $1", &there), "the file of another user was replaced");
        assert_eq!(fs::read_to_string(&here).unwrap(), "his\n");

        // The file was created elsewhere, and this kernel has cached an earlier one that belonged to this
        // user.
        for script in ["exec rm -f $1", "exec mv -f $1 $1.stolen"] {
            let name = format!("tmp/{n}-{}", script.len());
            let here = two.a(&name);
            let there = two.b(&name);
            assert!(does(MINE, "echo mine > $1", &here));
            assert_eq!(fs::metadata(&there).unwrap().uid(), MINE);
            assert!(does(MINE, "rm $1", &here) && does(HIS, "echo his > $1", &here));
            assert!(!does(MINE, script, &there), "{script}");
            assert_eq!(fs::read_to_string(&here).unwrap(), "his\n", "after {script}");
            assert!(does(HIS, script, &there) || does(HIS, script, &here), "the owner may: {script}");
        }
        assert!(does(0, "rm $1", &here), "root may");
    }
}

#[test]
fn a_new_file_keeps_the_group_that_a_program_sets() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let mount = MountedCluster::start(1, 3, &["--write-behind"]);
    let other = mount.again("other", &[]);
    fs::create_dir(mount.at("team")).unwrap();
    chown(mount.at("team"), None, Some(50)).unwrap();
    fs::set_permissions(mount.at("team"), fs::Permissions::from_mode(0o2775)).unwrap();
    let groups = [None, Some(60), Some(50)];
    for n in 0..12 {
        let mut file = File::create(mount.at(&format!("team/{n}"))).unwrap();
        file.write_all(b"text").unwrap();
        if let Some(group) = groups[n % 3] {
            fchown(&file, Some(7), Some(70)).unwrap();
            fchown(&file, None, Some(group)).unwrap();
        }
    }
    for n in 0..12 {
        let expected = groups[n % 3].map_or((0, 50), |group| (7, group));
        for point in [&mount.point, &other.point] {
            let seen = fs::metadata(point.join(format!("team/{n}"))).unwrap();
            assert_eq!((seen.uid(), seen.gid()), expected, "{n} in {}", point.display());
        }
    }
}

#[test]
fn a_new_owner_keeps_mode_and_times_and_concerns_the_file_that_has_the_name_now() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let two = Two::of(MountedCluster::start(1, 3, &[]), &[]);
    let time = SystemTime::UNIX_EPOCH + Duration::new(1_700_000_000, 123_456_789);
    fs::write(two.a("f"), "hello").unwrap();
    File::open(two.a("f"))
        .unwrap()
        .set_times(FileTimes::new().set_accessed(time).set_modified(time))
        .unwrap();
    fs::set_permissions(two.a("f"), Permissions::from_mode(0o640)).unwrap();
    chown(two.a("f"), Some(12), Some(13)).unwrap();
    let meta = fs::metadata(two.a("f")).unwrap();
    assert_eq!((meta.accessed().unwrap(), meta.modified().unwrap()), (time, time));
    assert_eq!((meta.mode() & 0o7777, meta.uid(), meta.gid()), (0o640, 12, 13));

    // The second kernel has cached the name of a file that is then replaced.
    for name in (0..5).map(|n| format!("replaced{n}")) {
        fs::write(two.a(&name), "old").unwrap();
        fs::metadata(two.b(&name)).unwrap();
        fs::write(two.a("new"), "newer").unwrap();
        fs::rename(two.a("new"), two.a(&name)).unwrap();
        chown(two.b(&name), Some(7), None).unwrap();
        let uid = two.a.runtime.block_on(two.a.client.lookup(format!("/{name}").as_bytes())).unwrap().uid;
        assert_eq!(uid, 7, "the owner of the replaced file was changed");
    }
}

/// Otherwise a user could make a set-group-ID program of a foreign group.
#[test]
fn an_access_control_list_removes_the_set_group_id_bit_of_a_foreign_group() {
    if !require(&[Need::Root, Need::Fuse, Need::Program("python3")]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &["--allow-other"]);
    let script = "import os, struct, sys
os.setgroups([int(sys.argv[2])]); os.setgid(4001); os.setuid(4001)
entries = [(1, 7, 0), (2, 5, 4003), (4, 5, 0), (16, 5, 0), (32, 5, 0)] if sys.argv[3] else [(1, 7, 0), (4, 5, 0), (32, 5, 0)]
value = struct.pack('<I', 2) + b''.join(struct.pack('<HHI', *entry) for entry in entries)
os.setxattr(os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT, 0o2644), 'system.posix_acl_access', value)";
    fs::create_dir(m.at("shared")).unwrap();
    chown(m.at("shared"), None, Some(4002)).unwrap();
    fs::set_permissions(m.at("shared"), Permissions::from_mode(0o2777)).unwrap();
    for (group, wanted) in [("4001", 0o755), ("4002", 0o2755)] {
        for names_others in ["", "yes"] {
            let path = m.at(&format!("shared/{group}{names_others}"));
            let mut python = Command::new("python3");
            assert!(
                python
                    .args(["-c", script])
                    .arg(&path)
                    .args([group, names_others])
                    .status()
                    .unwrap()
                    .success()
            );
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, wanted, "{}", path.display());
        }
    }
}

#[test]
fn a_write_with_rwf_noappend_goes_to_its_offset() {
    use rustix::io::{Errno, ReadWriteFlags, pwritev2};
    const RWF_NOAPPEND: ReadWriteFlags = ReadWriteFlags::from_bits_retain(0x20);
    // Only root sees the system calls of all programs.
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let m = super::workers::small_cluster(&[]);
    fs::write(m.at("log"), "old header, body").unwrap();
    let log = fs::OpenOptions::new().append(true).open(m.at("log")).unwrap();
    let expected = match pwritev2(&log, &[std::io::IoSlice::new(b"NEW")], 0, RWF_NOAPPEND) {
        // Linux has the flag since 6.9.
        Err(Errno::OPNOTSUPP) => "old header, body",
        _ => "NEW header, body",
    };
    assert_eq!(fs::read_to_string(m.at("log")).unwrap(), expected);
}
