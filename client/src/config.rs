//! How to reach a cluster, and how to use it.

use common::ClusterId;
use common::limits::CLIENT_DEADLINE_MS;
use common::wire::client_master::Owner;
use common_net::Credentials;
use std::path::PathBuf;
use std::time::Duration;

/// How to reach a cluster, and how to use it.
#[derive(Clone, Debug)]
pub struct Config {
    /// Addresses of masters. One that answers is enough.
    pub masters: Vec<String>,
    /// The expected cluster. If it is set, masters of another one are refused.
    pub cluster: Option<ClusterId>,
    /// Rack of this client. Replicas in this rack are preferred.
    pub rack: String,
    /// Owner of new files and directories.
    pub owner: Owner,
    /// Time after which a request is given up.
    pub deadline: Duration,
    /// Whether to read the files of stores on this host directly, if possible.
    pub reads_here: bool,
    /// The certificate with which the client introduces itself. Without one, the client looks for a file in
    /// `~/.config/cairn` that lists one of the addresses and contains a certificate.
    pub credentials: Credentials,
    /// The file that contains this certificate. The client keeps it up to date.
    pub credential_file: Option<PathBuf>,
    /// The default directory for commands and mounts: `/`, or the directory to which the client is limited.
    pub directory: Vec<u8>,
}

impl Config {
    /// A configuration with default values.
    pub fn new(masters: Vec<String>) -> Config {
        Config {
            masters,
            cluster: None,
            rack: String::new(),
            owner: Owner::default(),
            deadline: Duration::from_millis(CLIENT_DEADLINE_MS),
            reads_here: true,
            credentials: Credentials::default(),
            credential_file: None,
            directory: b"/".into(),
        }
    }
}
