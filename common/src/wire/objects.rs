//! Objects: files that are put, listed and deleted by their keys, as in S3. Each change is one entry of the
//! masters' log.

pub mod lifecycle;

use super::path::PathBytes;
use super::reply_types::{Attr, ChunkInfo};
use crate::limits::NAME_BYTES_MAX;
use crate::{ClientNumber, Code, FileId, Refusal, Secret};
use bincode::{Decode, Encode};

pub const OBJECT_RULES: u16 = crate::Feature::Objects.version();

/// Maximum length of a key.
pub const KEY_BYTES_MAX: usize = 1024;

/// Maximum number of items in one answer to `ListObjects`. With the longest keys, they fit into 1 MiB.
pub const OBJECT_PAGE_MAX: u32 = 900;

/// Maximum size of the encoded deletions in one `DeleteObjects`.
pub const DELETIONS_BYTES_MAX: usize = 48 * 1024;

/// Maximum number of deletions in one `DeleteObjects`.
pub const DELETIONS_MAX: usize = 250;

/// Maximum number of files that `Source::Parts` leaves out.
pub const LEFT_OUT_MAX: usize = 2000;

/// The directory in a bucket that has one directory for each multipart upload. Listings skip it.
pub const UPLOADS: &str = ".cairn-uploads";

/// The extended attribute of an upload's directory that has the key of its object.
pub const UPLOAD_KEY_XATTR: &[u8] = b"user.s3.upload-key";

/// An upload's name has 32 hex digits. So many of them are its creation time in milliseconds, so that uploads
/// sort by age.
pub const UPLOAD_TIME_DIGITS: usize = 12;

/// When the upload with this name was begun, in nanoseconds since 1970; `None` if no upload has such a name.
pub fn upload_begun_ns(name: &[u8]) -> Option<i64> {
    let is_valid = name.len() == 32 && name.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let digits = &str::from_utf8(name).ok().filter(|_| is_valid)?[..UPLOAD_TIME_DIGITS];
    Some(i64::from_str_radix(digits, 16).ok()?.saturating_mul(1_000_000))
}

/// The extended attribute with the tags of an object: the results of `encode_tag`, with `&` between them.
pub const TAGS_XATTR: &[u8] = b"user.s3.tags";
/// Maximum number of tags of an object.
pub const TAGS_MAX: usize = 10;

/// A tag as `KEY=VALUE` in the query of a URL, with minimal escaping to keep it small.
pub fn encode_tag(key: &str, value: &str) -> String {
    let escaped =
        |text: &str| text.replace('%', "%25").replace('&', "%26").replace('=', "%3D").replace('+', "%2B");
    escaped(key) + "=" + &escaped(value)
}

/// Names and values of extended attributes.
pub type Attributes = Vec<(Vec<u8>, Vec<u8>)>;

/// A bucket's directory, and the S3 key on whose behalf it is accessed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BucketRef {
    /// The directory. Requests never create or remove it, and are refused with `NoBucket` if it is missing.
    pub path: PathBytes,
    /// The S3 key on whose behalf a gateway acts. Its directory and rights apply in addition to those of the
    /// gateway.
    pub s3_key: Option<ClientNumber>,
}

/// Identifies a state of a file. Each change of its data or attributes yields a new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Version {
    /// The file.
    pub file: FileId,
    /// The file's change time, in nanoseconds since 1970.
    pub ctime_ns: i64,
    /// Length in bytes; 0 for a directory. For an open chunk, the masters know only the last reported length.
    pub length: u64,
}

impl Version {
    /// Identifies a list of versions, in their order. It guards against races, not against forgery.
    pub fn digest(versions: impl IntoIterator<Item = Version>) -> u128 {
        const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
        const PRIME: u128 = (1 << 88) + 0x13b;
        let numbers = versions.into_iter().flat_map(|v| [v.file.0, v.ctime_ns as u64, v.length]);
        let bytes = numbers.flat_map(u64::to_le_bytes);
        bytes.fold(BASIS, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(PRIME))
    }
}

/// A precondition on the current object of a key. If it fails, the change is refused with `ConditionFailed`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum Condition {
    /// No restriction.
    #[default]
    Any,
    /// There is no object with this key.
    Absent,
    /// The object has this version. If there is none, the refusal is `NotFound`.
    Is(Version),
}

/// A checksum of a whole object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Crc {
    /// CRC-32, as in zlib.
    Crc32(u32),
    /// CRC-32C.
    Crc32c(u32),
    /// CRC-64/NVME.
    Crc64Nvme(u64),
}

/// Digests of an object's data. The masters drop them when they learn that the data has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ContentTag {
    /// MD5 of the data, or of the MD5s of its parts.
    pub md5: [u8; 16],
    /// Number of parts of a multipart upload; 0 for a single put.
    pub parts: u16,
    /// Checksum of all data.
    pub crc: Crc,
}

/// Where the data of an object comes from.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Source {
    /// A file of `CreateUnnamed`, whose data is durable.
    File {
        file: FileId,
        /// Length in bytes.
        length: u64,
    },
    /// No data. With a key that ends with `/`, this is a directory, which stays until that key is deleted.
    Empty,
    /// The key's current object. It keeps its data and tag, and gets the new attributes and a new time.
    Present,
    /// Renames another object of the bucket, which keeps its tag and attributes.
    Moved {
        /// The object's old key.
        from: Vec<u8>,
    },
    /// The files of an upload, in the order of their names. Their chunks become one file, and the upload's
    /// directory is removed. Refused with `NoUpload` if that is missing, with `PartsChanged` if the digest
    /// differs, and with `PartsShared` if the chunks cannot leave their files.
    Parts {
        /// The name of the upload's directory in `UPLOADS`.
        upload: Vec<u8>,
        /// `Version::digest` of the files that are used.
        digest: u128,
        /// The other files of the directory, at most `LEFT_OUT_MAX`.
        left_out: Vec<FileId>,
    },
    /// Like `File`, for a copy of the parts of an upload. The upload's directory must exist, and is removed.
    CopiedParts {
        /// The name of the upload's directory in `UPLOADS`.
        upload: Vec<u8>,
        file: FileId,
        /// Length in bytes.
        length: u64,
    },
}

/// Creates or replaces an object. Missing directories are created, and removed again with their last key. The
/// reply is `ObjectReply::Put`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PutObject {
    pub bucket: BucketRef,
    pub key: Vec<u8>,
    pub source: Source,
    /// Precondition on the key's current object.
    pub condition: Condition,
    /// Digests of the data.
    pub tag: Option<ContentTag>,
    /// Extended attributes, whose names begin with `user.s3.`. They replace all existing attributes with that
    /// prefix.
    pub attributes: Attributes,
    /// Whether a replaced object goes into the trash.
    pub trash: bool,
}

/// One item of a `DeleteObjects`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Deletion {
    /// An object. A missing one is no error, unless the condition needs it.
    Key { key: Vec<u8>, condition: Condition },
    /// A file of `CreateUnnamed`, if it still has no name. The bucket need not exist.
    Unnamed(FileId),
    /// The directory of this name in `UPLOADS`, with its files. Refused with `NoUpload` if it is missing.
    Upload(Vec<u8>),
    /// The directory of this name, if it is empty. Refused with `NotFound` or `NotEmpty` otherwise.
    EmptyDirectory(Vec<u8>),
    /// Like `EmptyDirectory`, but it may contain uploads, and directories that were not put as objects and have
    /// no settings. It must be the only deletion of its request. Masters accept it with `Feature::Lifecycles`.
    EmptyTree(Vec<u8>),
}

/// Deletes objects, each with a result of its own. The answer is `ObjectReply::Deleted`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DeleteObjects {
    pub bucket: BucketRef,
    /// At most `DELETIONS_MAX`.
    pub deletions: Vec<Deletion>,
    /// Whether objects go into the trash.
    pub trash: bool,
}

/// Requests a page of keys, in the order of their bytes. The answer is `ObjectReply::Page`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ListObjects {
    pub bucket: BucketRef,
    /// Only keys that begin with this.
    pub prefix: Vec<u8>,
    /// Only items whose key is greater than this.
    pub after: Vec<u8>,
    /// Directories are listed as prefixes, and not entered.
    pub delimited: bool,
    /// Maximum number of items; at most `OBJECT_PAGE_MAX`.
    pub limit: u32,
}

/// Requests all that is needed to read an object. The answer is `ObjectReply::Object`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StatObject {
    pub bucket: BucketRef,
    /// An empty key names the bucket itself. An S3 key that is limited to a subdirectory may stat the bucket,
    /// too.
    pub key: Vec<u8>,
    /// Refuse with `NoRight` if the key may not be written, whether it exists or not.
    pub to_write: bool,
}

/// The metadata of an object in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ObjectInfo {
    /// Includes the object's length.
    pub version: Version,
    /// Modification time, in nanoseconds since 1970.
    pub mtime_ns: i64,
    /// Digests of the data, if the object was put with them and has not changed since.
    pub tag: Option<ContentTag>,
}

/// An item of a listing.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Listed {
    /// The full key. A directory's key ends with `/`.
    pub key: String,
    /// Whether this is a directory that a delimited listing has not entered.
    pub is_prefix: bool,
    /// The file or directory.
    pub info: ObjectInfo,
}

/// A page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ObjectPage {
    /// Can be empty even if more pages follow.
    pub items: Vec<Listed>,
    /// `after` of the next request; `None` at the end.
    pub next: Option<Vec<u8>>,
}

/// A listed file whose last chunk is open. Only the primary of that chunk knows its length.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OpenItem {
    /// The file's index in `ObjectPage::items`.
    pub index: u32,
    pub attr: Attr,
    /// The file's last chunk, unless the file is in a snapshot.
    pub chunk: Option<ChunkInfo>,
}

/// An object with all that is needed to read it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Object {
    /// What a listing says about the object.
    pub info: ObjectInfo,
    /// The extended attributes whose names begin with `user.s3.`.
    pub attributes: Attributes,
    /// The attributes of the file or directory.
    pub attr: Attr,
    /// The file's last chunk, if it is open or the only chunk.
    pub chunk: Option<ChunkInfo>,
}

/// Answers to requests about objects.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ObjectReply {
    /// The object that the key has now.
    Put(ObjectInfo),
    /// For each deletion, why it was refused.
    Deleted(Vec<Option<Code>>),
    /// A page of a listing.
    Page(ObjectPage),
    Object(Box<Object>),
    /// A page of a listing, and the listed files that have an open chunk and so may be longer than listed.
    PagePlus(ObjectPage, Vec<OpenItem>),
    /// Directories with uploads. The last page is empty.
    Buckets(Vec<FileId>),
    Lifecycle(Vec<lifecycle::LifecycleRule>),
    LifecycleWithForm(Vec<lifecycle::LifecycleRule>, lifecycle::LifecycleForm),
}

/// An S3 key, as gateways get it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct S3Key {
    /// S3 keys share their numbering with clients that have certificates.
    pub client: ClientNumber,
    /// The key's name, for logs.
    pub name: String,
    /// The access key ID.
    pub id: String,
    /// The secret access key.
    pub secret: Secret,
    /// Whether the key may change objects.
    pub write: bool,
}

/// Whether a name can be a part of a key.
pub fn is_key_name(name: &[u8]) -> bool {
    key_name_error(name).is_none()
}

fn key_name_error(name: &[u8]) -> Option<&'static str> {
    match std::str::from_utf8(name) {
        Err(_) => Some("is not UTF-8"),
        Ok("") => Some("is empty: a key cannot begin with `/` or contain `//`"),
        Ok("." | "..") => Some("cannot be the name of a file"),
        Ok(_) if name.len() > NAME_BYTES_MAX => Some("is longer than 255 bytes"),
        Ok(text) if text.chars().any(|c| c.is_ascii_control()) => Some("contains a control character"),
        Ok(_) => None,
    }
}

/// The names in a key, and whether it ends with `/`.
///
/// # Errors
/// `TooLong` or `BadName`, with the part that no file can have as its name.
pub fn names_of_key(key: &[u8]) -> Result<(Vec<&[u8]>, bool), Refusal> {
    if key.len() > KEY_BYTES_MAX {
        return Err(Refusal::new(Code::TooLong, format!("the key has more than {KEY_BYTES_MAX} bytes")));
    }
    let path = key.strip_suffix(b"/").unwrap_or(key);
    let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
    for name in &names {
        if let Some(why) = key_name_error(name) {
            let code = if name.len() > NAME_BYTES_MAX { Code::TooLong } else { Code::BadName };
            let shown: String = String::from_utf8_lossy(name).chars().take(40).collect();
            return Err(Refusal::new(code, format!("the part {shown:?} of the key {why}")));
        }
    }
    Ok((names, path.len() < key.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_taken_apart_or_refused() {
        assert_eq!(names_of_key(b"a/b"), Ok((vec![&b"a"[..], b"b"], false)));
        assert_eq!(names_of_key(b"a/"), Ok((vec![&b"a"[..]], true)));
        for bad in [&b""[..], b"/", b"/a", b"a//b", b"a//", b"a/./b", b"..", b"a\nb", b"a\0", b"\xff"] {
            assert_eq!(names_of_key(bad).unwrap_err().code, Code::BadName, "{bad:?}");
        }
        assert_eq!(names_of_key(&[b'x'; 256]).unwrap_err().code, Code::TooLong);
        assert!(names_of_key(&b"abc/".repeat(256)).is_ok());
        assert_eq!(names_of_key(&b"abc/".repeat(257)).unwrap_err().code, Code::TooLong);
    }

    #[test]
    fn a_digest_depends_on_each_version_and_on_their_order() {
        let version = |file, length| Version { file: FileId(file), ctime_ns: 5, length };
        let a = version(7, 1);
        let b = version(8, 1);
        let lists = [vec![], vec![a], vec![a, b], vec![b, a], vec![a, version(8, 2)]];
        let digests: std::collections::BTreeSet<u128> = lists.iter().cloned().map(Version::digest).collect();
        assert_eq!(digests.len(), lists.len());
    }
}
