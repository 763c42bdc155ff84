//! Simulates multipart uploads. Each chunk's file is the only part of an upload, and the completed object
//! becomes the only part of the next upload. So chunks move between files while writers and snapshots use
//! them.

use super::World;
use common::wire::client_master::{MasterReply, Mutation};
use common::wire::objects::{BucketRef, Condition, ObjectReply, PutObject, Source, UPLOADS, Version};
use common::wire::path::inode_path;
use common::{ChunkHandle, Code, FileId};

impl World {
    /// Puts the only part of an upload.
    fn put_part(&mut self, upload: &str, source: Source) -> MasterReply {
        self.mutate(Mutation::PutObject(Box::new(PutObject {
            bucket: BucketRef { path: b"/".to_vec(), s3_key: None },
            key: format!("{UPLOADS}/{upload}/part").into_bytes(),
            source,
            condition: Condition::Absent,
            tag: None,
            attributes: vec![],
            trash: false,
        })))
    }

    /// Creates the empty first part for the n-th chunk, and returns its path.
    pub(super) fn begin_upload(&mut self, n: u32) -> String {
        let upload = format!("first{n}");
        let reply = self.put_part(&upload, Source::Empty);
        assert!(matches!(reply, MasterReply::Object(_)), "no part: {reply:?}");
        format!("/{UPLOADS}/{upload}/part")
    }

    /// Completes the upload of a sealed chunk. Returns its new file, unless a snapshot holds the old one.
    pub(super) fn complete_upload(&mut self, handle: ChunkHandle, file: FileId) -> Option<FileId> {
        let state = &self.masters.state;
        let path = state
            .contents()
            .explain_chunk(handle)
            .ok()
            .and_then(|report| report.path)
            .expect("a part has a name");
        let upload = path.split(|byte| *byte == b'/').nth(2).expect("it is in an upload").to_vec();
        let attr = state.lookup().stat(&inode_path(file)).expect("the caller found it");
        let digest = Version::digest([Version { file, ctime_ns: attr.ctime_ns, length: attr.length }]);
        let reply =
            self.put_part(&format!("after-{file}"), Source::Parts { upload, digest, left_out: vec![] });
        self.trace.push(format!("{} the upload of {handle}: {reply:?}", self.now.0));
        match reply {
            MasterReply::Object(ObjectReply::Put(info)) => {
                self.stats.uploads += 1;
                Some(info.version.file)
            }
            MasterReply::Refused { code: Code::PartsShared, .. } => None,
            other => panic!("the upload of {handle} is not completed: {other:?}"),
        }
    }
}
