//! The cluster's certificate authority on a master: founding it, enabling it in a running cluster, and
//! rotating it. These modules change the credential files in the master's directory.

pub(crate) mod enable;
pub mod founding;
pub(crate) mod rotation;
