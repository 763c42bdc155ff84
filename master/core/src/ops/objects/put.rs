//! Stores an object under a key, and creates the missing directories.

use super::ObjectOps;
use super::parts::UploadParts;
use crate::state::namespace::descriptions::attributes_len;
use crate::state::namespace::files::FILE_MODE;
use crate::state::namespace::quota::admission::{DemandKind, QuotaDemand, attribute_cost};
use crate::tree::inode::{Inode, Origin};
use crate::tree::totals::Totals;
use crate::tree::uploads::is_uploads;
use crate::tree::{or_not_found, refuse, require_at};
use crate::views::keys::{AccessIntent, Bucket, KeyPath};
use crate::{Answer, ClientScope, require, require_rules};
use common::wire::client_master::Owner;
use common::wire::objects::{Condition, ObjectInfo, PutObject, Source, UPLOAD_KEY_XATTR};
use common::{Code, Feature, FileId, Refusal};

const DIRECTORY_MODE: u16 = 0o755;
/// Upload directories are private, so that users of mounts cannot read unfinished parts.
const UPLOAD_MODE: u16 = 0o700;

/// The data of a new object, validated.
enum ObjectData<'a> {
    Empty,
    /// A file without a name, and its length.
    File(FileId, u64),
    /// An existing object that is renamed from this key.
    Moved(FileId, KeyPath<'a>),
    Parts(UploadParts),
}

struct UsageChange {
    /// The object that the put replaces.
    replaced: Totals,
    /// The object and its new directories.
    added: Totals,
    /// The directory from which the data is moved, and the usage that it loses.
    source: Option<(FileId, Totals)>,
    /// The bytes of the extended attributes that the put brings.
    attribute_bytes: u64,
}

impl ObjectOps<'_> {
    /// Carries out `PutObject`. `by` is the client if it is limited to a directory.
    pub(crate) fn put_object(
        &mut self,
        by: Option<&ClientScope>,
        put: &PutObject,
        now: i64,
    ) -> Answer<ObjectInfo> {
        // Masters of earlier builds could not read the result in a Raft snapshot.
        require_rules(self.step.rules, Feature::Objects, "objects")?;
        let bucket = self.keys().resolve_bucket(by, &put.bucket)?;
        let place = self.keys().resolve_key(&bucket, &put.key, AccessIntent::Write)?;
        let id = match &put.source {
            Source::Present => self.put_attributes(&place, put, now)?,
            Source::Empty if place.ends_with_slash => self.put_directory(&bucket, &place, put, now)?,
            _ if place.ends_with_slash => {
                return Err(Refusal::new(Code::BadArgument, "a key that ends with `/` cannot have data"));
            }
            _ => self.put_data(by, &bucket, &place, put, now)?,
        };
        Ok(self.objects().object_info(id))
    }

    fn put_attributes(&mut self, place: &KeyPath, put: &PutObject, now: i64) -> Answer<FileId> {
        let id = or_not_found(self.keys().object_at(place), place.key)?;
        self.objects().check_object_condition(put.condition, Some(id), place.key)?;
        let attributes = self.namespace.validated_attributes(Some(id), &put.attributes)?;
        self.namespace.quotas().check_object_metadata(self.step, id, &attributes)?;
        self.namespace.update_object_metadata(id, attributes, self.namespace.tree().tags().get(id), now);
        Ok(id)
    }

    fn put_directory(
        &mut self,
        bucket: &Bucket,
        place: &KeyPath,
        put: &PutObject,
        now: i64,
    ) -> Answer<FileId> {
        let there = place.inode().filter(|id| self.namespace.tree().is_directory(*id));
        // Creating a bucket must fail if its directory exists, even if that directory is not listed as a key.
        let object = if put.condition == Condition::Absent { there } else { self.keys().object_at(place) };
        self.objects().check_object_condition(put.condition, object, place.key)?;
        let attributes = self.namespace.validated_attributes(there, &put.attributes)?;

        if let Some(id) = there {
            self.namespace.quotas().check_object_metadata(self.step, id, &attributes)?;
            self.namespace.update_object_metadata(id, attributes, put.tag, now);
            return Ok(id);
        }

        let missing = self.missing_directories(place, place.names.len())?;
        // The first upload counts as one entry, although it also creates the bucket's uploads directory.
        let is_first_upload = self.step.has(Feature::Ledger)
            && (missing, place.names.len()) == (2, 2)
            && is_uploads(place.names[0])
            && attributes.iter().any(|(name, _)| name == UPLOAD_KEY_XATTR);
        let added = Totals::of_entries(missing - u64::from(is_first_upload));
        let usage = UsageChange {
            replaced: Totals::NOTHING,
            added,
            source: None,
            attribute_bytes: attributes_len(&attributes),
        };
        self.check_put_quotas(bucket, place, &usage)?;

        let id = self.make_directories(bucket, place, place.names.len(), now);
        self.namespace.tree_mut().change(id, |inode| inode.set_origin(Origin::DirectoryKey));
        self.namespace.set_object_metadata(id, attributes, put.tag);
        Ok(id)
    }

    fn put_data(
        &mut self,
        by: Option<&ClientScope>,
        bucket: &Bucket,
        place: &KeyPath,
        put: &PutObject,
        now: i64,
    ) -> Answer<FileId> {
        // Check the upload first: a retried completion must fail with `NoUpload`, not with a conflict with
        // its own object.
        let upload = match &put.source {
            Source::Parts { upload, .. } | Source::CopiedParts { upload, .. } => {
                Some(self.keys().resolve_upload(bucket, upload)?)
            }
            _ => None,
        };
        if upload.as_ref().and_then(KeyPath::inode).is_some_and(|directory| place.inodes.contains(&directory))
        {
            return Err(Refusal::new(Code::BadArgument, "the key lies in the directory of its own upload"));
        }

        let data = self.data_of(by, bucket, &put.source, upload.as_ref())?;
        self.objects().check_object_condition(put.condition, self.keys().object_at(place), place.key)?;
        let depth = place.names.len() - 1;
        let missing = self.missing_directories(place, depth)?;
        let old = place.inode();
        if old.is_some_and(|old| self.namespace.tree().is_directory(old)) {
            return refuse(Code::IsADirectory, &[place.key, b"/"].concat());
        }
        // A symlink or special file is not an object, but `Condition::Absent` must not replace it either.
        require_at(old.is_none() || put.condition != Condition::Absent, Code::Exists, place.key)?;
        let attributes = self.namespace.validated_attributes(None, &put.attributes)?;

        if let ObjectData::Moved(file, from) = &data
            && from.key == place.key
        {
            return Ok(*file);
        }

        // A moved object keeps the attributes that it has.
        let attribute_bytes =
            if matches!(data, ObjectData::Moved(..)) { 0 } else { attributes_len(&attributes) };
        self.check_put_quotas(
            bucket,
            place,
            &UsageChange { attribute_bytes, ..self.usage_change(&data, old, missing, upload.as_ref()) },
        )?;

        // Nothing is refused from here on.
        if old.is_some() {
            self.remove_key(bucket, place, put.trash, now);
        }
        let parent = self.make_directories(bucket, place, depth, now);
        let name = place.names[depth];

        let (file, parts) = match data {
            ObjectData::Moved(file, from) => {
                self.move_key(&from, parent, name, now);
                return Ok(file);
            }
            ObjectData::File(file, length) => {
                self.chunk_ops().declare_length(file, length);
                self.namespace.forget_unnamed(file);
                (file, None)
            }
            ObjectData::Empty => (self.namespace.new_file(parent, None, now), None),
            ObjectData::Parts(parts) => (self.namespace.new_file(parent, parts.policy, now), Some(parts)),
        };

        self.link_new_inode(file, parent, name, FILE_MODE, now);
        if let Some(upload) = &upload {
            self.remove_upload(upload, now);
        }
        if let Some(parts) = parts {
            self.concat_parts(&parts, file);
        }
        self.namespace.set_object_metadata(file, attributes, put.tag);
        Ok(file)
    }

    fn data_of<'a>(
        &self,
        by: Option<&ClientScope>,
        bucket: &Bucket,
        source: &'a Source,
        upload: Option<&KeyPath>,
    ) -> Answer<ObjectData<'a>> {
        match source {
            Source::Empty | Source::Present => Ok(ObjectData::Empty),
            Source::File { file, length } | Source::CopiedParts { file, length, upload: _ } => {
                require(self.is_own_upload(by, *file), Code::NoSuchFileId, file)?;
                let about = format_args!("{file} cannot have {length} bytes");
                require(self.namespace.may_have_length(self.step, *file, *length), Code::BadArgument, about)?;
                Ok(ObjectData::File(*file, *length))
            }
            Source::Moved { from } => {
                let from = self.keys().resolve_key(bucket, from, AccessIntent::Write)?;
                let file = or_not_found(self.keys().object_at(&from), from.key)?;
                require_at(!from.ends_with_slash, Code::IsADirectory, from.key)?;
                Ok(ObjectData::Moved(file, from))
            }
            Source::Parts { digest, left_out, upload: _ } => self
                .movable_parts(upload.expect("the caller found it"), *digest, left_out)
                .map(ObjectData::Parts),
        }
    }

    /// Whether a file has never had a name, so that no snapshot holds it, and the caller may use it.
    pub(super) fn is_own_upload(&self, by: Option<&ClientScope>, file: FileId) -> bool {
        self.namespace.unnamed().is_upload(file) && by.is_none_or(|by| self.trees().is_within(by.root, file))
    }

    fn usage_change(
        &self,
        data: &ObjectData,
        old: Option<FileId>,
        directories: u64,
        upload: Option<&KeyPath>,
    ) -> UsageChange {
        // Removing one of several hard links frees no quota.
        let weight = |id| {
            if self.namespace.tree().link_count(id) == 1 {
                self.namespace.quotas().cost(self.step, id)
            } else {
                Totals::NOTHING
            }
        };

        let (file, source) = match data {
            ObjectData::Empty => (Totals::of_entries(1), upload),
            ObjectData::File(_, length) | ObjectData::Parts(UploadParts { length, .. }) => {
                (Totals { entries: 1, bytes: (*length).into() }, upload)
            }
            ObjectData::Moved(file, from) => (weight(*file), Some(from)),
        };
        UsageChange {
            replaced: old.map_or(Totals::NOTHING, weight),
            added: file + Totals::of_entries(directories),
            source: source.and_then(|from| Some((from.entry().0, weight(from.inode()?)))),
            attribute_bytes: 0,
        }
    }

    /// Checks the quotas for a put. The refusal only names the directory and its usage if the request may see
    /// it.
    fn check_put_quotas(&self, bucket: &Bucket, place: &KeyPath, usage: &UsageChange) -> Answer<()> {
        if self.namespace.quotas().is_empty() {
            return Ok(());
        }

        let deepest = place.inodes[place.inodes.len().min(place.names.len()) - 1];
        for directory in self
            .namespace
            .tree()
            .upwards(deepest)
            .filter(|directory| self.namespace.quotas().is_set_on(*directory))
        {
            let source =
                usage.source.filter(|(source, _)| self.namespace.tree().encloses(directory, *source));
            let minus = usage.replaced + source.map_or(Totals::NOTHING, |(_, weight)| weight);
            let plus = usage.added + attribute_cost(self.step, usage.attribute_bytes);
            let kind = DemandKind::NewName { directory: deepest };
            let demand =
                QuotaDemand { freed: minus, added: plus, kind, adds_attributes: usage.attribute_bytes > 0 };

            self.namespace.quotas().check_one(self.step, directory, &demand).map_err(|refusal| {
                let depth = place.inodes.iter().position(|at| *at == directory);
                let about = match depth.filter(|depth| bucket.can_see(&place.inodes[..=*depth])) {
                    None => "a directory above".into(),
                    Some(0) => format!("the bucket: {}", refusal.about),
                    Some(depth) => format!("{}/: {}", place.key_prefix(depth), refusal.about),
                };
                Refusal::new(refusal.code, about)
            })?;
        }
        Ok(())
    }

    /// How many of the first `depth` names of a key have to be created as directories.
    fn missing_directories(&self, place: &KeyPath, depth: usize) -> Answer<u64> {
        let there = depth.min(place.inodes.len() - 1);
        if self.namespace.tree().is_directory(place.inodes[there]) {
            Ok((depth - there) as u64)
        } else {
            Err(Refusal::new(Code::NotADirectory, place.key_prefix(there)))
        }
    }

    /// Creates the missing directories among the first `depth` components of a key, and returns the deepest
    /// one.
    fn make_directories(&mut self, bucket: &Bucket, place: &KeyPath, depth: usize, now: i64) -> FileId {
        let there = depth.min(place.inodes.len() - 1);
        let uploads_at = place.names.iter().position(|name| is_uploads(name));
        let mut parent = place.inodes[there];
        for (at, name) in place.names[..depth].iter().enumerate().skip(there) {
            let is_upload = bucket.is_in_uploads || uploads_at.is_some_and(|uploads_at| uploads_at <= at);
            let mode = if is_upload { UPLOAD_MODE } else { DIRECTORY_MODE };
            let id = self.namespace.new_inode(Inode::directory(mode, now));
            self.link_new_inode(id, parent, name, mode, now);
            parent = id;
        }
        parent
    }

    /// Gives an inode its first name, and the owner, group and access control lists of the directory.
    fn link_new_inode(&mut self, id: FileId, parent: FileId, name: &[u8], mode: u16, now: i64) {
        let mut inode = self.namespace.tree().inodes()[&id].clone();
        let above = &self.namespace.tree().inodes()[&parent];
        inode.mtime_ns = now;
        inode.set_mode(mode);
        let inode = inode.with_owner(Owner { uid: above.uid, gid: above.gid }, above);
        self.namespace.tree_mut().put_inode(id, inode);
        self.change_keeping_origin(parent, |ops| {
            ops.namespace.tree_mut().link(parent, name.to_vec(), id, now)
        });
        self.namespace.inherit_acl(self.step, parent, id);
        self.namespace.tree_mut().change(id, |inode| inode.set_origin(Origin::Put));
    }

    fn move_key(&mut self, from: &KeyPath, parent: FileId, name: &[u8], now: i64) {
        let (old_parent, old_name) = from.entry();
        let moving = self.change_keeping_origin(old_parent, |ops| {
            ops.namespace.tree_mut().take_name(old_parent, old_name, now)
        });
        self.change_keeping_origin(parent, |ops| {
            ops.namespace.tree_mut().put_name(ops.step.rules, moving, parent, name.to_vec(), now)
        });
        self.prune_empty_dirs(from, from.names.len() - 1, now);
    }
}
