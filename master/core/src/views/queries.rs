//! Answers to the requests that only read the state.

use crate::requests::PathRewrites;
use crate::views::objects::Objects;
use crate::{
    Access, Answer, Caches, ClientScope, Contents, History, Keys, Limits, Lookup, Namespace, Sharing, Step,
    Storage, Trees, require,
};
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{MasterReply, MasterRequest, ORPHANS_MAX};
use common::wire::objects::ObjectReply;
use common::{Code, Refusal};

/// Passes each query on to the owner or view that answers it.
#[derive(Clone, Copy)]
pub(crate) struct Queries<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) storage: &'s Storage,
    pub(crate) history: &'s History,
    pub(crate) sharing: &'s Sharing,
    pub(crate) access: &'s Access,
    pub(crate) step: Step,
}

impl<'s> Queries<'s> {
    /// See `Metadata::answer`.
    pub(crate) fn answer(self, by: Option<&ClientScope>, mut request: MasterRequest) -> Answer<MasterReply> {
        let mut replaced = PathRewrites::default();
        if let Some(by) = by {
            self.limits().confine_request(by, &mut request, &mut replaced)?;
        }
        self.run_query(by, request).map_err(|refusal| replaced.restore(refusal))
    }

    fn run_query(self, by: Option<&ClientScope>, request: MasterRequest) -> Answer<MasterReply> {
        let entries = |limit: u32| limit.clamp(1, LIST_PAGE_MAX) as usize;
        match request {
            MasterRequest::Stat { path } => self.lookup().stat(&path).map(MasterReply::Attr),
            MasterRequest::Lookup { path } => Ok(self.contents().attr_and_chunk(self.lookup().stat(&path)?)),
            MasterRequest::Xattrs { path } => self.trees().xattrs(&path).map(MasterReply::Xattrs),
            MasterRequest::List { path, after, limit } => self.lookup().list(&path, &after, limit),
            MasterRequest::ListPlus { path, after, limit } => self.lookup().list_plus(&path, &after, limit),
            MasterRequest::Layout { file, from, limit } => self.contents().layout(file, from, limit),
            MasterRequest::Config { handle, snapshot } => {
                self.history.snapshots().require_readable(snapshot)?;
                self.storage
                    .config_unless_lost(self.history.chunk_as_of(snapshot, handle))
                    .map(MasterReply::Config)
            }
            MasterRequest::Policy { path } => Ok(MasterReply::Policy(
                self.namespace.shown_policy(self.namespace.tree().existing_end(&path)?.1),
            )),
            MasterRequest::Usage { path } => self.trees().usage_of(&path).map(MasterReply::Usage),
            MasterRequest::Space { path } => self.contents().space_at(&path).map(MasterReply::Space),
            MasterRequest::RoomFor { file, length, start, end } => {
                // The figures can be those of a quota that a limited client may not see.
                let hide = |refusal: Refusal| if by.is_some() { refusal.code.into() } else { refusal };
                self.contents()
                    .check_space_for(file, length, start..end)
                    .map(|()| MasterReply::Done)
                    .map_err(hide)
            }
            MasterRequest::RoomToRollBack { snapshot, copied_bytes } => {
                self.contents().check_room_to_roll_back(snapshot, copied_bytes).map(|()| MasterReply::Done)
            }
            MasterRequest::Schedules { after } => {
                Ok(MasterReply::Schedules(self.trees().schedules_for(by, after)))
            }
            MasterRequest::Orphans { files } => {
                require(files.len() <= ORPHANS_MAX, Code::BadArgument, "at most 1000 files")?;
                Ok(MasterReply::Orphans(self.trees().orphans_among(&files)))
            }
            MasterRequest::Stores => Ok(MasterReply::Stores {
                version: self.storage.table_version(),
                stores: self.storage.store_table(),
            }),
            MasterRequest::StoresSince(cursor) => {
                Ok(MasterReply::StoresSince(self.storage.store_table_since(cursor)))
            }
            MasterRequest::Trash { after, limit } => {
                Ok(MasterReply::Trash(self.trees().trash_for(by, after, entries(limit))))
            }
            MasterRequest::Snapshots { after, limit } => {
                Ok(MasterReply::Snapshots(self.trees().snapshots_for(by, after, entries(limit))))
            }
            MasterRequest::Quotas { after, limit } => {
                Ok(MasterReply::Quotas(self.trees().quotas_for(by, after, entries(limit))))
            }
            MasterRequest::ChangedByOthers { client, since_ns } => {
                Ok(MasterReply::ChangedByOthers(self.caches().changes_for(by, client, since_ns)))
            }
            MasterRequest::StoreDetails { after, limit } => {
                Ok(MasterReply::StoreDetails(self.storage.stores().list_details(after, entries(limit))))
            }
            MasterRequest::Tiers { path } => self.contents().tier_report(&path).map(MasterReply::Tiers),
            MasterRequest::Locks { after, limit } => {
                Ok(self.sharing.locks().list(self.namespace.tree(), after, limit))
            }
            MasterRequest::LapsedLocks { after, limit } => {
                Ok(self.sharing.locks().list_lapsed(self.namespace.tree(), after, limit))
            }
            MasterRequest::Claims { holder } => self.sharing.locks().present_claims(holder),
            MasterRequest::ListObjects(request) => {
                Ok(MasterReply::Object(ObjectReply::Page(self.objects().list_objects(by, &request)?)))
            }
            MasterRequest::ListObjectsPlus(request) => {
                let page = self.objects().list_objects(by, &request)?;
                let open = self.objects().open_items(&page);
                Ok(MasterReply::Object(ObjectReply::PagePlus(page, open)))
            }
            MasterRequest::BucketsWithUploads { below, after } => Ok(MasterReply::Object(
                ObjectReply::Buckets(self.keys().buckets_with_uploads(by, &below, after)?),
            )),
            MasterRequest::StatObject(request) => Ok(MasterReply::Object(ObjectReply::Object(Box::new(
                self.objects().stat_object(by, &request)?,
            )))),
            MasterRequest::Lifecycle(bucket) => {
                let (rules, _) = self.keys().lifecycle_of(by, &bucket)?;
                Ok(MasterReply::Object(ObjectReply::Lifecycle(rules)))
            }
            MasterRequest::LifecycleWithForm(bucket) => {
                let (rules, form) = self.keys().lifecycle_of(by, &bucket)?;
                Ok(MasterReply::Object(ObjectReply::LifecycleWithForm(rules, form)))
            }
            MasterRequest::Parent { root, file } => {
                self.trees().parent_within(root, file).map(MasterReply::Parent)
            }
            _ => Err(Code::Unexpected.into()),
        }
    }

    fn trees(self) -> Trees<'s> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }

    fn contents(self) -> Contents<'s> {
        let Self { namespace, storage, history, step, .. } = self;
        Contents { namespace, storage, history, step }
    }

    fn lookup(self) -> Lookup<'s> {
        let Self { namespace, storage, history, sharing, step, .. } = self;
        Lookup { namespace, storage, history, sharing, step }
    }

    fn keys(self) -> Keys<'s> {
        let Self { namespace, history, access, step, .. } = self;
        Keys { namespace, history, access, step }
    }

    fn objects(self) -> Objects<'s> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        Objects { namespace, storage, history, sharing, access, step }
    }

    fn limits(self) -> Limits<'s> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        Limits { namespace, storage, history, sharing, access, step }
    }

    fn caches(self) -> Caches<'s> {
        let Self { namespace, storage, history, sharing, step, .. } = self;
        Caches { namespace, storage, history, sharing, step }
    }
}
