//! Asks the masters for changes by other clients.

use crate::{Client, Error, Result};
use common::Code;
use common::wire::client_master::{ChangedFiles, MasterReply, MasterRequest};

impl Client {
    /// Files and directories that other clients have changed since an earlier answer
    /// (`ChangedFiles::until_ns`), or in the last seconds. `None` if the masters are of an earlier version
    /// that does not report them.
    pub async fn changed_by_others(&self, since_ns: u64) -> Result<Option<ChangedFiles>> {
        let client = self.inner.masters.client();
        match self.ask(MasterRequest::ChangedByOthers { client, since_ns }).await {
            Ok(MasterReply::ChangedByOthers(changed)) => Ok(Some(changed)),
            Ok(_) => Err(Error::unexpected("tell what others have changed")),
            Err(Error::Refused(refusal)) if refusal.code == Code::BadBody => Ok(None),
            Err(error) => Err(error),
        }
    }
}
