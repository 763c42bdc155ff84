//! The mounts that this process sees, and which of them show a cluster.

use mount::{MountEntry, MountIdentity};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// Prefixes of the file system types whose access can block on a server, or trigger an automount.
const REMOTE_FS_TYPES: [&str; 6] = ["autofs", "nfs", "cifs", "smb", "ceph", "fuse"];
/// The source that mountinfo shows for a mount that does not name its cluster.
const DEFAULT_SOURCE: &str = "cairn";

/// A line of `/proc/self/mountinfo`.
#[derive(Debug)]
pub struct Mount {
    id: String,
    parent: String,
    /// The directory of the file system that appears at `point`: `/`, except for a bind mount.
    pub bind_root: PathBuf,
    pub point: PathBuf,
    fs_type: String,
    source: String,
}

impl Mount {
    fn new(entry: MountEntry) -> Mount {
        let MountEntry { id, parent_id, root, point, fs_type: kind, source, .. } = entry;
        Mount { id, parent: parent_id, bind_root: root, point, fs_type: kind, source }
    }

    fn is_cluster(&self) -> bool {
        // Mounts of earlier builds can lack the subtype. Then check the source: `mount.cairn` names the
        // cluster there.
        let names_cluster = || {
            let cluster = self.named_cluster();
            let is_address =
                |addr: &str| addr.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            cluster == DEFAULT_SOURCE
                || cluster.ends_with(".toml")
                || cluster.split(',').all(is_address)
                || cluster.starts_with('/') && Path::new(cluster).join(ops::cluster::CLIENT_FILE).exists()
        };
        self.fs_type == "fuse.cairn" || self.fs_type == "fuse" && names_cluster()
    }

    /// The source without the mounted directory, which can follow after a colon.
    fn named_cluster(&self) -> &str {
        self.source.split_once(":/").map_or(&self.source, |(cluster, _)| cluster)
    }

    /// A `--cluster` value for this mount: its credential file if readable, or else the masters' addresses.
    /// Given addresses, the client looks for a matching credential among the user's own files.
    pub fn cluster_option(&self) -> Option<String> {
        let Ok(Some(MountIdentity { masters, credential_file, .. })) = MountIdentity::of_mount(&self.point)
        else {
            return Some(self.named_cluster().to_owned()).filter(|cluster| cluster != DEFAULT_SOURCE);
        };
        let readable = credential_file.filter(|file| File::open(file).is_ok());
        Some(readable.and_then(|file| file.into_os_string().into_string().ok()).unwrap_or(masters))
    }

    /// Waits until the masters have the changes that a mount with write-behind has delayed.
    pub fn flush_changes(&self) -> io::Result<()> {
        match rustix::fs::getxattr(&self.point, mount::SYNC_XATTR, &mut [0; 0]) {
            Ok(_) | Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// The mount table. Methods expect paths without symbolic links, and never access the mounted file systems.
pub struct MountTable(Vec<Mount>);

impl MountTable {
    pub fn read() -> io::Result<MountTable> {
        Ok(MountTable::parse(&std::fs::read("/proc/self/mountinfo")?))
    }

    pub fn parse(text: &[u8]) -> MountTable {
        MountTable(mount::parse_mountinfo(text).into_iter().map(Mount::new).collect())
    }

    pub fn has_clusters(&self) -> bool {
        self.0.iter().any(Mount::is_cluster)
    }

    /// The mount of a cluster in which a path lies.
    pub fn cluster_at(&self, path: &Path) -> Option<&Mount> {
        self.mount_at(path).filter(|mount| mount.is_cluster())
    }

    /// Whether `path` lies in a remote file system, and is not an ancestor of a Cairn mount.
    pub fn is_remote(&self, path: &Path) -> bool {
        self.mount_at(path)
            .is_some_and(|mount| REMOTE_FS_TYPES.iter().any(|kind| mount.fs_type.starts_with(kind)))
            && !self.0.iter().any(|mount| mount.point.starts_with(path) && mount.is_cluster())
    }

    /// The mount that contains `path`. Walks down from the root like the kernel, and so skips hidden mounts.
    fn mount_at(&self, path: &Path) -> Option<&Mount> {
        let mut found: Option<&Mount> = None;
        for dir in path.ancestors().collect::<Vec<_>>().into_iter().rev() {
            let on = |below: Option<&Mount>| {
                let is_on = |mount: &Mount| below.is_none_or(|b| mount.parent == b.id && mount.id != b.id);
                self.0.iter().find(|mount| is_on(mount) && mount.point == dir)
            };
            while let Some(above) = on(found) {
                found = Some(above);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "22 1 254:0 / / rw shared:1 - ext4 /dev/vda rw
30 22 0:40 / /mnt/a\\040b rw - fuse.cairn cairn rw
31 30 0:41 / /mnt/a\\040b/tmp rw - tmpfs tmpfs rw
32 22 0:40 /home/ann /srv/ann rw master:3 - fuse.cairn cairn rw
33 22 0:42 / /opt/hidden rw - fuse.cairn cairn rw
34 22 0:43 / /opt rw - tmpfs tmpfs rw
35 22 0:44 / /old rw - fuse cairn rw
36 22 0:45 / /fstab rw - fuse a:1,b:2:/home rw
37 22 0:46 / /other rw - fuse /dev/fuse rw
38 22 0:47 / /net rw - autofs systemd-1 rw
39 38 0:48 / /net/x/cairn rw - fuse.cairn /etc/cairn/web.toml rw
";

    #[test]
    fn a_path_lies_in_the_mount_that_the_kernel_shows() {
        let table = MountTable::parse(MOUNTS.as_bytes());
        let id = |path: &str| table.cluster_at(Path::new(path)).map(|mount| &mount.id[..]);
        for (path, mount) in [("/mnt/a b", "30"), ("/mnt/a b/x", "30"), ("/old/x", "35"), ("/fstab", "36")] {
            assert_eq!(id(path), Some(mount), "{path}");
        }
        for path in ["/", "/mnt", "/mnt/a bc", "/mnt/a b/tmp/x", "/opt/hidden/x", "/other/x"] {
            assert_eq!(id(path), None, "{path}");
        }
        let mount = |path: &str| table.cluster_at(Path::new(path)).unwrap();
        assert_eq!(mount("/srv/ann/x").bind_root, Path::new("/home/ann"));
        assert_eq!(mount("/fstab").named_cluster(), "a:1,b:2");
    }

    #[test]
    fn file_systems_of_other_servers_are_entered_only_on_the_way_to_a_cluster() {
        let table = MountTable::parse(MOUNTS.as_bytes());
        let remote = ["/net/y", "/other", "/net/x", "/mnt"].map(|path| table.is_remote(Path::new(path)));
        assert_eq!(remote, [true, true, false, false]);
    }
}
