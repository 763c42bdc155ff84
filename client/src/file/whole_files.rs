//! The shortest way for a program: a call to connect, and one to read or to replace a whole file.
//!
//! ```ignore
//! let client = Client::open_cluster("/srv/cairn-data").await?;
//! client.write("/notes/today", "tea").await?;
//! match client.read("/notes/yesterday").await {
//!     Ok(bytes) => println!("{} bytes", bytes.len()),
//!     Err(error) if error.code() == Some(client::Code::NotFound) => println!("nothing"),
//!     Err(error) => return Err(error.into()),
//! }
//! ```

use crate::metadata::length_reports::nanos;
use crate::{Client, Config, Owner, Result, read_client_file};
use common::{Code, Refusal};
use rustix::process::{getgid, getuid};
use std::path::Path;
use std::time::SystemTime;

/// The mode of a new file.
const FILE_MODE: u32 = 0o644;

impl Client {
    /// Connects to the cluster whose directory `cairn up` has made, or that a client's file names. New files belong to
    /// the user of this process.
    pub async fn open_cluster(path: impl AsRef<Path>) -> Result<Client> {
        let path = path.as_ref();
        let file = if path.is_dir() { path.join("cluster.toml") } else { path.into() };
        let config = read_client_file(&file).and_then(|content| Config::of_file(&content));
        let config = config.map_err(|why| Refusal::new(Code::BadArgument, why))?;
        let owner = Owner { uid: getuid().as_raw(), gid: getgid().as_raw() };
        Client::connect(Config { owner, credential_file: Some(file), ..config }).await
    }

    /// Reads a whole file.
    pub async fn read(&self, path: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        let file = self.open(path.as_ref()).await?;
        file.read_at(0, file.len()).await
    }

    /// Creates a file with these contents, or replaces those of an existing one, at once for all readers. The data is
    /// durable when this returns. Missing directories are created.
    pub async fn write(&self, path: impl AsRef<[u8]>, data: impl AsRef<[u8]>) -> Result<()> {
        let mut file = self.put(path.as_ref());
        file.write(data.as_ref()).await?;
        file.finish(FILE_MODE, nanos(SystemTime::now()), true).await.map(drop)
    }
}
