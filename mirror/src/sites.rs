//! One side of a mirror: a directory that this process reaches as a client, or through `ssh`.

mod endpoint;
mod ssh;

pub(crate) use endpoint::{Description, Request};
pub use endpoint::{Permissions, serve};
pub use ssh::Ssh;

use crate::manifest::Manifest;
use crate::receive::{ReceiveOptions, Received};
use crate::record::ResumePoint;
use crate::stream::Stream;
use anyhow::Result;
use client::Client;
use common::ClusterId;
use common::wire::client_master::snapshots::SnapshotId;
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
    pub fn of_client(name: String, client: Client, path: Vec<u8>) -> Site {
        Site { name, path, way: Way::Client(Endpoint::new(client)) }
    }

    /// The directory with this path in the cluster of another host.
    pub fn over_ssh(name: String, ssh: &Ssh, path: Vec<u8>) -> Result<Site> {
        Ok(Site { name, path, way: Way::Ssh(Box::new(Connection::start(ssh)?)) })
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
        anyhow::Context::context(answer.await, self.name.clone())
    }

    pub(crate) async fn send(&mut self, from: ResumePoint) -> Result<Stream<'_>> {
        match &mut self.way {
            Way::Client(endpoint) => crate::send::send(endpoint.directory()?, from).await,
            Way::Ssh(ssh) => Stream::read(ssh.call(Call::Send(from)).await?.0).await,
        }
    }

    pub(crate) async fn receive(&mut self, stream: Stream<'_>, options: ReceiveOptions) -> Result<Received> {
        match &mut self.way {
            Way::Client(endpoint) => crate::receive::receive(endpoint.directory()?, stream, options).await,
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
