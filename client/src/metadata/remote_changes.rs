//! Asks the masters for changes by other clients.

use crate::masters::unpack;
use crate::support::error::if_supported;
use crate::{Client, Result};
use common::wire::client_master::{ChangedFiles, MasterRequest};

#[doc(hidden)]
impl Client {
    /// Files and directories that other clients have changed since an earlier answer
    /// (`ChangedFiles::until_ns`), or in the last seconds. `None` if the masters are of an earlier version
    /// that does not report them.
    pub async fn changed_by_others(&self, since_ns: u64) -> Result<Option<ChangedFiles>> {
        let client = self.inner.masters.client_id();
        let reply = if_supported(self.ask(MasterRequest::ChangedByOthers { client, since_ns }).await)?;
        reply.map(|reply| unpack!(reply, ChangedByOthers, "tell what others have changed")).transpose()
    }
}
