//! The directory in which a drill or a benchmark works on a cluster that others use.
//!
//! Its data must not push users' files out of the trash. An administrator switches the trash off for it.
//! Other clients do not try that, since the masters would record a refusal. They truncate their files before
//! they delete them, so that only names go to the trash.

use client::{Client, Code, FileKind, Policy, Result};
use futures::future::{LocalBoxFuture, try_join_all};

const TRUNCATIONS_IN_FLIGHT: usize = 32;

pub struct ScratchDir {
    client: Client,
    home: Vec<u8>,
    work: Vec<u8>,
    has_trash: bool,
}

impl ScratchDir {
    /// Creates the directory `home`, and in it the directory `work` for the files.
    pub async fn create(client: &Client, home: &[u8], work: &str, mode: u32) -> Result<ScratchDir> {
        client.mkdir(home, false, mode).await?;
        let has_trash = match switch_trash_off(client, home).await {
            Ok(()) => false,
            Err(error) if error.code() == Some(Code::NoRight) => true,
            Err(error) => return Err(error),
        };

        let work = [home, b"/", work.as_bytes()].concat();
        client.mkdir(&work, false, 0o755).await?;
        Ok(ScratchDir { client: client.clone(), home: home.to_vec(), work, has_trash })
    }

    pub fn home(&self) -> &[u8] {
        &self.home
    }

    /// The directory for the files.
    pub fn work(&self) -> &[u8] {
        &self.work
    }

    /// Prepares all files for being deleted or replaced: truncates them, if they would go to the trash.
    pub fn discard_data(&self) -> LocalBoxFuture<'_, Result<()>> {
        self.discard_data_in(&self.home)
    }

    fn discard_data_in<'a>(&'a self, top: &'a [u8]) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut directories = if self.has_trash { vec![top.to_vec()] } else { vec![] };
            while let Some(directory) = directories.pop() {
                let mut files: Vec<Vec<u8>> = vec![];
                for entry in self.client.list(&directory).await? {
                    let path = [&directory[..], b"/", &entry.name[..]].concat();
                    match entry.attr.kind {
                        FileKind::Directory => directories.push(path),
                        // The loads make no hard links, so a file with another name is somebody else's.
                        FileKind::File if entry.attr.count > 0 && entry.attr.links == 1 => files.push(path),
                        _ => {}
                    }
                }

                for batch in files.chunks(TRUNCATIONS_IN_FLIGHT) {
                    try_join_all(batch.iter().map(|path| self.truncate(path))).await?;
                }
            }
            Ok(())
        })
    }

    async fn truncate(&self, path: &[u8]) -> Result<()> {
        match self.client.truncate(path, 0).await {
            // The last requests of an interrupted load can still delete files.
            Err(error) if error.code() == Some(Code::NotFound) => Ok(()),
            truncated => truncated.map(drop),
        }
    }

    /// Removes a directory in `home`, with all its files.
    pub async fn remove_part(&self, directory: &[u8]) -> Result<()> {
        self.discard_data_in(directory).await?;
        self.client.unlink(directory, true).await
    }

    /// Only entries inside `home` bypass the trash.
    async fn remove_entries(&self) -> Result<()> {
        for entry in self.client.list(&self.home).await? {
            self.client.unlink(&[&self.home[..], b"/", &entry.name[..]].concat(), true).await?;
        }
        Ok(())
    }

    /// Removes the directory with all its files.
    pub async fn remove(self) -> Result<()> {
        let emptied = if self.has_trash { self.discard_data().await } else { self.remove_entries().await };
        self.client.unlink(&self.home, true).await.and(emptied)
    }
}

async fn switch_trash_off(client: &Client, directory: &[u8]) -> Result<()> {
    // This query needs the same right as the change, and the masters do not record its refusal.
    client.admin().maintained().await?;
    client.admin().set_policy(directory, Policy { trash: Some(false), ..Policy::default() }).await.map(drop)
}
