//! Modes, owners and access control lists that another machine changes while an inode is in use.

use super::workers::{open, small_cluster};
use crate::support::mounted_cluster::Two;
use crate::support::needs::{Need, require};
use rustix::fs::{XattrFlags, removexattr, setxattr};
use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_groups, set_thread_uid};
use std::fs::{self, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::Duration;

const USER: u32 = 2001;
const ACCESS_LIST: &str = "system.posix_acl_access";
/// The kernel's attributes expire within this time, after which their changes cause no notification.
const CACHE_TIME: Duration = Duration::from_millis(2 * common::limits::CACHE_MS);

fn as_user<T: Send>(call: impl FnOnce() -> T + Send) -> T {
    let run = || {
        set_thread_groups(&[]).unwrap();
        set_thread_gid(Gid::from_raw(USER)).unwrap();
        set_thread_uid(Uid::from_raw(USER)).unwrap();
        call()
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn let_only_read(path: &Path, user: u32) {
    let entries = [(1, 6, 0), (2, 4, user), (4, 0, 0), (16, 4, 0), (32, 0, 0)];
    let entries = entries.map(|(tag, rights, id)| [[tag, 0, rights, 0], id.to_le_bytes()].concat());
    setxattr(path, ACCESS_LIST, &[vec![2, 0, 0, 0], entries.concat()].concat(), XattrFlags::empty()).unwrap();
}

#[test]
fn a_new_name_does_not_bring_an_old_access_control_list_back() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let m = Two::of(small_cluster(&["--allow-other"]), &[]);
    let reads = |path: &Path| as_user(|| fs::read(path).is_ok());
    let names: Vec<String> = (0..8).map(|n| n.to_string()).collect();
    for name in &names {
        fs::write(m.b(name), "harmless").unwrap();
        let_only_read(&m.b(name), USER);
    }
    assert!(names.iter().all(|name| reads(&m.a(name))));
    std::thread::sleep(CACHE_TIME);
    fs::create_dir(m.b("new")).unwrap();
    for (n, name) in names.iter().enumerate() {
        if n % 2 == 0 {
            let_only_read(&m.b(name), USER + 1)
        } else {
            removexattr(m.b(name), ACCESS_LIST).unwrap()
        }
        fs::rename(m.b(name), m.b("new").join(name)).unwrap();
    }
    for (n, name) in names.iter().enumerate() {
        if n == 4 {
            // The kernel gets the other names from a listing.
            assert_eq!(fs::read_dir(m.a("new")).unwrap().count(), names.len());
        }
        assert!(!reads(&m.a("new").join(name)), "the user reads {name}");
    }
}

#[test]
fn an_old_descriptor_does_not_act_by_the_old_mode_or_owner() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let m = Two::of(small_cluster(&["--allow-other"]), &[]);
    let cases = [("set", 0o666, 0o4755), ("cleared", 0o4777, 0o600)];
    let files = cases.map(|(name, old_mode, new_mode)| {
        fs::write(m.b(name), "harmless").unwrap();
        chown(m.b(name), Some(USER), None).unwrap();
        chmod(&m.b(name), old_mode);
        let file = open(&m.a(name));
        chown(m.b(name), Some(0), None).unwrap();
        chmod(&m.b(name), new_mode);
        file
    });
    std::thread::sleep(CACHE_TIME);
    for (file, (name, _, new_mode)) in files.iter().zip(cases) {
        let refusal = as_user(|| file.set_permissions(Permissions::from_mode(0o4777))).unwrap_err();
        assert_eq!(refusal.raw_os_error(), Some(libc::EPERM));
        as_user(|| file.write_all_at(b"replaced", 0)).unwrap();
        assert_eq!(fs::metadata(m.b(name)).unwrap().mode() & 0o7777, new_mode & 0o777, "{name}");
    }
}

#[test]
fn write_behind_closes_a_directory_before_the_call_returns() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&["--write-behind"]);
    m.runtime.block_on(m.client.make_directory(b"/d".into(), 0o755, m.client.owner())).unwrap();
    // An open new file holds later changes back.
    let _log = open(&m.at("d/log"));
    chmod(&m.at("d"), 0o700);
    assert_eq!(m.runtime.block_on(m.client.lookup_with_chunk(b"/d")).unwrap().attr.mode, 0o700);
}
