//! Which cluster a client uses, and how another program of this machine can reach it.

use crate::Client;
use common::ClusterId;
use std::path::PathBuf;

impl Client {
    /// The id of the cluster. It is 0 until a master has answered, unless the configuration names it.
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.masters.cluster()
    }

    /// The credential file of this client, if it has one.
    pub fn credential_file(&self) -> Option<PathBuf> {
        self.inner.certificate.file()
    }
}
