//! One side of a mirror: a directory that this process reaches as a client, or through `ssh`.

mod endpoint;
mod ssh;

pub(crate) use endpoint::{Description, NEEDS_NO_CHECK, Request};
pub use endpoint::{Permissions, serve};
pub use ssh::Ssh;

use crate::directory::Tell;
use crate::error::{At, Result};
use crate::manifest::Manifest;
use crate::receive::{ReceiveOptions, Received};
use crate::record::ResumePoint;
use crate::stream::Stream;
use client::Client;
use common::ClusterId;
use common::wire::client_master::ExpectedKind;
use common::wire::client_master::snapshots::{MirrorRole, SnapshotId};
use endpoint::{Call, Endpoint};
use ssh::Connection;

pub struct Site {
    name: String,
    path: Vec<u8>,
    way: Way,
}

enum Way {
    Client(Endpoint),
    Ssh(Box<Connection>),
}

impl Site {
    /// The directory with this path in a client's cluster. `name` is for messages.
    pub fn of_client(name: String, client: Client, path: Vec<u8>, tell: Tell) -> Site {
        Site { name, path, way: Way::Client(Endpoint::new(client, tell)) }
    }

    /// The directory with this path in the cluster of another host.
    pub fn over_ssh(name: String, ssh: &Ssh, path: Vec<u8>) -> Result<Site> {
        Ok(Site { name, path, way: Way::Ssh(Box::new(Connection::start(ssh)?)) })
    }

    /// Records that a process tries to run rounds with this period, so that health warns even if none ever
    /// succeeds. Then disconnects. It does nothing over ssh, where version 0.5 would not know the request.
    pub async fn expect_rounds(
        mut self,
        role: MirrorRole,
        peer_name: &str,
        period_ms: u64,
        creates: bool,
    ) -> Result<()> {
        let Way::Client(endpoint) = &mut self.way else { return Ok(()) };
        let recorded = async {
            endpoint.answer(Request::Open { path: self.path.clone(), creates }).await?;
            endpoint.expect_rounds(role, peer_name, period_ms).await
        };
        let recorded = recorded.await;
        self.close().await;
        recorded
    }

    pub(crate) fn is_remote(&self) -> bool {
        matches!(self.way, Way::Ssh(_))
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn path(&self) -> &[u8] {
        &self.path
    }

    /// The cluster, if that is known without a call.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        if let Way::Client(endpoint) = &self.way { Some(endpoint.cluster()) } else { None }
    }

    /// Whether the directory is known not to exist. No request asks that over ssh.
    pub(crate) async fn is_missing(&mut self) -> bool {
        let Way::Client(endpoint) = &self.way else { return false };
        let found = endpoint.client().lookup(&self.path).await;
        found.is_err_and(|error| error.code() == Some(client::Code::NotFound))
    }

    /// Removes a directory that was missing before `open`. The masters refuse if it has got entries meanwhile.
    pub(crate) async fn remove_new_directory(&mut self) {
        let Way::Client(endpoint) = &self.way else { return };
        if let Err(error) = endpoint.client().remove(self.path.clone(), ExpectedKind::Directory, None).await {
            tracing::warn!(%error, "cannot remove the new directory {}", self.name);
        }
    }

    pub(crate) async fn open(&mut self, creates: bool) -> Result<Description> {
        self.ask(Request::Open { path: self.path.clone(), creates }).await
    }

    pub(crate) async fn ask(&mut self, request: Request) -> Result<Description> {
        let answer = async {
            match &mut self.way {
                Way::Client(endpoint) => endpoint.answer(request).await,
                Way::Ssh(ssh) => Ok(ssh.call(Call::Ask(request)).await?.0.receive().await?),
            }
        };
        answer.await.at(|| &self.name)
    }

    pub(crate) async fn send(&mut self, from: ResumePoint) -> Result<Stream<'_>> {
        match &mut self.way {
            Way::Client(endpoint) => crate::send::send(endpoint.directory()?, from).await,
            Way::Ssh(ssh) => Stream::read(ssh.call(Call::Send(from)).await?.0).await,
        }
    }

    pub(crate) async fn receive(&mut self, stream: Stream<'_>, options: ReceiveOptions) -> Result<Received> {
        match &mut self.way {
            Way::Client(endpoint) => {
                Ok(crate::receive::receive(endpoint.directory()?, stream, options).await?.received)
            }
            Way::Ssh(ssh) => {
                let (reader, writer) = ssh.call(Call::Receive(options)).await?;
                stream.write(writer).await?;
                Ok(reader.receive().await?)
            }
        }
    }

    pub(crate) async fn manifest(&mut self, snapshot: SnapshotId) -> Result<Manifest<'_>> {
        match &mut self.way {
            Way::Client(endpoint) => endpoint.manifest(snapshot).await,
            Way::Ssh(ssh) => Ok(ssh.call(Call::Manifest(snapshot)).await?.0.receive_all()),
        }
    }

    /// Disconnects. Returns what `ssh` and the program behind it have printed, if they have failed.
    pub(crate) async fn close(self) -> Option<String> {
        match self.way {
            Way::Client(endpoint) => {
                endpoint.close().await;
                None
            }
            Way::Ssh(ssh) => Some(format!("{}: {}", self.name, ssh.close().await?)),
        }
    }
}
