//! Answers to the requests that only read the state.

use crate::namespace::parents::parent_within;
use crate::objects::lifecycle;
use crate::requests::PathRewrites;
use crate::snapshots::rollbacks;
use crate::{Answer, ClientScope, Metadata, require};
use common::limits::LIST_PAGE_MAX;
use common::wire::ChunkConfig;
use common::wire::client_master::{MasterReply, MasterRequest, ORPHANS_MAX};
use common::wire::objects::ObjectReply;
use common::{ChunkHandle, Code, Refusal};

impl Metadata {
    /// Answers a read-only request. `by` is set for a client that is limited to a directory; the check and
    /// the read use the same state, so that no change comes between them.
    ///
    /// # Errors
    /// The request is refused. `Unexpected` means that it is a mutation, or needs data that only the leader
    /// has.
    pub fn answer(&self, by: Option<&ClientScope>, mut request: MasterRequest) -> Answer<MasterReply> {
        let mut replaced = PathRewrites::default();
        if let Some(by) = by {
            self.confine_request(by, &mut request, &mut replaced)?;
        }
        self.run_query(by, request).map_err(|refusal| replaced.restore(refusal))
    }

    fn run_query(&self, by: Option<&ClientScope>, request: MasterRequest) -> Answer<MasterReply> {
        let entries = |limit: u32| limit.clamp(1, LIST_PAGE_MAX) as usize;
        match request {
            MasterRequest::Stat { path } => self.stat(&path).map(MasterReply::Attr),
            MasterRequest::Lookup { path } => Ok(self.attr_and_chunk(self.stat(&path)?)),
            MasterRequest::Xattrs { path } => self.xattrs(&path).map(MasterReply::Xattrs),
            MasterRequest::List { path, after, limit } => self.list(&path, &after, limit),
            MasterRequest::ListPlus { path, after, limit } => self.list_plus(&path, &after, limit),
            MasterRequest::Layout { file, from, limit } => self.layout(file, from, limit),
            MasterRequest::Config { handle, snapshot } => {
                self.snapshots.require_readable(snapshot)?;
                self.config_unless_lost(self.chunk_as_of(snapshot, handle)).map(MasterReply::Config)
            }
            MasterRequest::Policy { path } => {
                Ok(MasterReply::Policy(self.shown_policy(self.tree.existing_end(&path)?.1)))
            }
            MasterRequest::Usage { path } => self.usage_of(&path).map(MasterReply::Usage),
            MasterRequest::Space { path } => self.space_at(&path).map(MasterReply::Space),
            MasterRequest::RoomFor { file, length, start, end } => {
                // The figures can be those of a quota that a limited client may not see.
                let hide = |refusal: Refusal| if by.is_some() { refusal.code.into() } else { refusal };
                self.check_space_for(file, length, start..end).map(|()| MasterReply::Done).map_err(hide)
            }
            MasterRequest::RoomToRollBack { snapshot, copied_bytes } => {
                rollbacks::check_room(self, snapshot, copied_bytes).map(|()| MasterReply::Done)
            }
            MasterRequest::Schedules { after } => Ok(MasterReply::Schedules(self.schedules_for(by, after))),
            MasterRequest::Orphans { files } => {
                require(files.len() <= ORPHANS_MAX, Code::BadArgument, "at most 1000 files")?;
                Ok(MasterReply::Orphans(self.orphans_among(&files)))
            }
            MasterRequest::Stores => {
                Ok(MasterReply::Stores { version: self.table_version(), stores: self.store_table() })
            }
            MasterRequest::StoresSince(cursor) => {
                Ok(MasterReply::StoresSince(self.store_table_since(cursor)))
            }
            MasterRequest::Trash { after, limit } => {
                Ok(MasterReply::Trash(self.trash_for(by, after, entries(limit))))
            }
            MasterRequest::Snapshots { after, limit } => {
                Ok(MasterReply::Snapshots(self.snapshots_for(by, after, entries(limit))))
            }
            MasterRequest::Quotas { after, limit } => {
                Ok(MasterReply::Quotas(self.quotas_for(by, after, entries(limit))))
            }
            MasterRequest::ChangedByOthers { client, since_ns } => {
                Ok(MasterReply::ChangedByOthers(self.changes_for(by, client, since_ns)))
            }
            MasterRequest::StoreDetails { after, limit } => {
                Ok(MasterReply::StoreDetails(self.stores.list_details(after, entries(limit))))
            }
            MasterRequest::Tiers { path } => self.tier_report(&path).map(MasterReply::Tiers),
            MasterRequest::Locks { after, limit } => Ok(self.locks.list(&self.tree, after, limit)),
            MasterRequest::ListObjects(request) => {
                Ok(MasterReply::Object(ObjectReply::Page(self.list_objects(by, &request)?)))
            }
            MasterRequest::ListObjectsPlus(request) => {
                let page = self.list_objects(by, &request)?;
                let open = self.open_items(&page);
                Ok(MasterReply::Object(ObjectReply::PagePlus(page, open)))
            }
            MasterRequest::BucketsWithUploads { below, after } => {
                Ok(MasterReply::Object(ObjectReply::Buckets(self.buckets_with_uploads(by, &below, after)?)))
            }
            MasterRequest::StatObject(request) => {
                Ok(MasterReply::Object(ObjectReply::Object(Box::new(self.stat_object(by, &request)?))))
            }
            MasterRequest::Lifecycle(bucket) => lifecycle::get(self, by, &bucket),
            MasterRequest::Parent { root, file } => parent_within(self, root, file).map(MasterReply::Parent),
            _ => Err(Code::Unexpected.into()),
        }
    }

    /// The configuration of a chunk.
    ///
    /// # Errors
    /// The chunk does not exist, or is lost.
    pub fn config_unless_lost(&self, handle: ChunkHandle) -> Answer<ChunkConfig> {
        require(!self.is_lost(handle), Code::Lost, handle)?;
        self.config(handle)
    }
}
