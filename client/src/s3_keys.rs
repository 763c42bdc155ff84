//! S3 keys: clients with a shared secret, which gateways check.

use crate::objects::S3Key;
use crate::{Client, Error, Result};

impl Client {
    /// The S3 keys whose directories lie within that of this client, which must be a gateway.
    pub async fn s3_keys(&self) -> Result<Vec<S3Key>> {
        // SCAFFOLD: the commit that adds the request replaces this body.
        Err(Error::unexpected("list S3 keys"))
    }
}
