//! Describes a mount to local `cairn` commands, so that they can translate a path in the mount into a path in
//! the cluster.

use client::Client;
use common::{ClusterId, FileId};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Every inode has this extended attribute. `listxattr` omits it, so that no program copies it.
pub(crate) const IDENTITY_XATTR: &str = "system.cairn.mount";
/// Linux's limit on the value of an extended attribute.
const XATTR_BYTES_MAX: usize = 64 * 1024;

/// The cluster and directory behind a mount. Every user of the mount can read this, so it contains no secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountIdentity {
    pub cluster: ClusterId,
    /// The mounted directory. Its inode number is 1, whereas that of every other file is its id.
    pub root_id: FileId,
    /// The path that this directory had when it was mounted. It may have been renamed since.
    pub root_path: Vec<u8>,
    /// The addresses of the masters, separated by commas.
    pub masters: String,
    pub credential_file: Option<PathBuf>,
}

impl MountIdentity {
    pub(crate) fn new(client: &Client, root_id: FileId, root: &[u8]) -> MountIdentity {
        MountIdentity {
            cluster: client.cluster_id(),
            root_id,
            root_path: root.into(),
            masters: client.masters().join(","),
            credential_file: client.credential_file(),
        }
    }

    /// Reads the identity of the mount at `point`, without contacting the masters. Mounts of earlier builds
    /// have no identity.
    pub fn of_mount(point: &Path) -> io::Result<Option<MountIdentity>> {
        let mut value = vec![0; XATTR_BYTES_MAX];
        match rustix::fs::getxattr(point, IDENTITY_XATTR, &mut value[..]) {
            Ok(len) => Ok(MountIdentity::decode(&value[..len])),
            Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// The fields, separated by zero bytes. Later builds may append others.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let file = self.credential_file.as_deref().unwrap_or(Path::new("")).as_os_str();
        let cluster = self.cluster.to_string();
        let root_id = self.root_id.0.to_string();
        [cluster.as_bytes(), root_id.as_bytes(), &self.root_path, self.masters.as_bytes(), file.as_bytes()]
            .join(&0)
    }

    pub(crate) fn decode(value: &[u8]) -> Option<MountIdentity> {
        let fields: Vec<&[u8]> = value.split(|b| *b == 0).collect();
        let [cluster, root_id, root, masters, file, ..] = fields[..] else { return None };
        Some(MountIdentity {
            cluster: ClusterId(u64::from_str_radix(str::from_utf8(cluster).ok()?, 16).ok()?),
            root_id: FileId(str::from_utf8(root_id).ok()?.parse().ok()?),
            root_path: root.into(),
            masters: str::from_utf8(masters).ok()?.into(),
            credential_file: (!file.is_empty()).then(|| OsStr::from_bytes(file).into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_keeps_its_format() {
        let value = b"00000000000000ab\x007\0/h\xffme\0a:1,b:2\0/etc/c.toml";
        let identity = MountIdentity {
            cluster: ClusterId(0xab),
            root_id: FileId(7),
            root_path: b"/h\xffme".into(),
            masters: "a:1,b:2".into(),
            credential_file: Some("/etc/c.toml".into()),
        };
        assert_eq!(identity.encode(), value);
        assert_eq!(MountIdentity::decode(&[&value[..], b"\0a later field"].concat()), Some(identity));
        assert_eq!(MountIdentity::decode(b"ab\x001\0/\0a:1\0").unwrap().credential_file, None);
        assert_eq!(MountIdentity::decode(b"ab\0/"), None);
    }
}
