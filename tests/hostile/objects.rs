//! Random requests about objects and S3 keys.

use crate::frames::Hostile;
use common::wire::access::AccessRequest;
use common::wire::client_master::{MasterRequest, Mutation};
use common::wire::objects::*;
use common::wire::s3_keys::NewS3Key;
use common::{ClientNumber, Secret};
use rand::RngExt;
use rand::seq::IndexedRandom;

impl Hostile {
    fn client(&mut self) -> Option<ClientNumber> {
        self.rng.random_bool(0.2).then(|| ClientNumber(self.number() as _))
    }

    /// Often the root, which always exists. Only the keys can then name the kept file.
    fn bucket(&mut self) -> BucketRef {
        BucketRef { path: if self.flag() { b"/".into() } else { self.path() }, s3_key: self.client() }
    }

    fn key(&mut self) -> Vec<u8> {
        if self.aims && self.flag() {
            let keys = ["kept", "kept/", "kept/a", "../kept", "inside/", "inside/a", "inside/../kept"];
            return keys.choose(&mut self.rng).unwrap().as_bytes().into();
        }
        let long = "x".repeat(self.rng.random_range(250..260));
        let names = ["a", "a", "b", "b", "", "..", "\0", ".snapshot", UPLOADS, &long];
        let names: Vec<_> =
            (0..self.rng.random_range(0..5)).map(|_| *names.choose(&mut self.rng).unwrap()).collect();
        names.join("/").into()
    }

    fn condition(&mut self) -> Condition {
        let version = Version { file: self.file(), ctime_ns: self.number() as i64, length: self.number() };
        [Condition::Any, Condition::Any, Condition::Absent, Condition::Is(version)]
            [self.rng.random_range(0..4)]
    }

    pub fn object_request(&mut self) -> MasterRequest {
        let bucket = self.bucket();
        let key = self.key();
        let after = self.client();
        MasterRequest::Access(match self.rng.random_range(0..10) {
            0 => AccessRequest::S3Keys { after },
            1 => AccessRequest::S3KeyItems { known_to: self.client(), after },
            2 => AccessRequest::Gateways,
            3 => AccessRequest::AddS3Key(NewS3Key {
                name: self.text(),
                id: if self.flag() { "some-id".into() } else { self.text() },
                secret: Secret(if self.flag() { b"some-secret".into() } else { key }),
                root: self.file(),
                write: self.flag(),
                ms: self.maybe(),
            }),
            4 | 5 => return MasterRequest::StatObject(StatObject { bucket, key, to_write: self.flag() }),
            _ => {
                let after = self.key();
                let delimited = self.flag();
                let limit = self.number() as u32;
                return MasterRequest::ListObjects(ListObjects {
                    bucket,
                    prefix: key,
                    after,
                    delimited,
                    limit,
                });
            }
        })
    }

    pub fn object_mutation(&mut self) -> Mutation {
        let bucket = self.bucket();
        let trash = self.flag();
        if self.rng.random_bool(0.3) {
            let deletions = (0..self.rng.random_range(0..4)).map(|_| self.deletion()).collect();
            return Mutation::DeleteObjects(DeleteObjects { bucket, deletions, trash });
        }
        let file = self.file();
        let length = self.number();
        let other = self.key();
        let source = match self.rng.random_range(0..7) {
            0 => Source::File { file, length },
            1 => Source::Present,
            2 => Source::Moved { from: other },
            3 => Source::Parts { upload: other, digest: Version::digest([]), left_out: vec![file] },
            4 => Source::CopiedParts { upload: other, file, length },
            _ => Source::Empty,
        };
        let tag = self.maybe().map(|n| ContentTag { md5: [7; 16], parts: n as u16, crc: Crc::Crc64Nvme(n) });
        let name = format!("{}{}", if self.flag() { "user.s3." } else { "" }, self.text());
        let attributes = vec![(name.into(), self.text().into()); self.rng.random_range(0..3)];
        let key = self.key();
        let condition = self.condition();
        Mutation::PutObject(Box::new(PutObject { bucket, key, source, condition, tag, attributes, trash }))
    }

    fn deletion(&mut self) -> Deletion {
        match self.rng.random_range(0..5) {
            0 => Deletion::Unnamed(self.file()),
            1 => Deletion::Upload(self.key()),
            2 => Deletion::EmptyDirectory(self.key()),
            _ => Deletion::Key { key: self.key(), condition: self.condition() },
        }
    }
}
