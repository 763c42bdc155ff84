//! Framed connections on tokio, and the search for the leading master. Masters, clients and the control
//! connections of chunkservers use them. The data ports of stores have an implementation of their own and
//! only take their sockets from here. The crate also contains a few settings for sockets, files and disks
//! that masters and chunkservers share. It knows nothing of the content of messages, except for those that
//! identify a master.
//!
//! The body of a generic function or an `async fn` is compiled again in each crate that uses it. To keep
//! builds short, large bodies that other crates reach are in non-generic functions that return a `BoxFuture`.

mod connection;
mod credentials;
mod host;
#[cfg(feature = "http")]
pub mod http;
mod masters;
mod tls;

pub use connection::conn::{Awaited, Conn, Payload};
pub use connection::dial::Introduction;
pub use connection::distances::{Distances, growing_timeout};
pub use connection::error::NetError;
pub use connection::frame::Frame;
pub(crate) use connection::frame::{ReadFrame, read_frame, read_frame_if};
pub use connection::gate::{
    Gate, GateClient, GateReport, WorkTimer, charge, is_contended, off_thread, queued,
};
pub use connection::greeting::Peer;
pub use connection::local_socket;
pub use connection::newcomers::{HandshakeSlot, HandshakeSlots};
pub use connection::progress::{Patience, Progress};
pub use connection::resolver;
pub use connection::serve::{Handler, Reply, ReplyFuture, Schedule, serve, serve_as};
pub use credentials::authority::{Authority, new_key, public_key};
pub use credentials::capability;
pub use credentials::capability::StoreKey;
pub use credentials::credential::{Credential, CredentialFile, Credentials, Plain};
pub use credentials::token::{Token, hash_of};
pub use host::buffers::Buffer;
pub use host::private_file::{change_private, write_for_owner_of_directory, write_private};
pub use host::send_queue::KernelQueue;
pub use host::staged_file::StagedFile;
#[doc(hidden)]
pub use host::task;
pub use host::tune::{listen, socket, time_namespace, tune};
pub use host::{accept_failures, address, boot_id, config, disk, files, host_name, paths};
#[cfg(feature = "http")]
pub use http::process;
pub use masters::join::{CertificateStatus, JoinError, certificate_status, join};
pub use masters::{Masters, Unanswered, Wait};
pub use tls::decryptor::{Decryptor, PooledBuffer, ReceiveSpace};
pub use tls::handshake::{HandshakeStep, serve_handshake};
pub use tls::{Expected, RECORD_BYTES, TLS_FIRST_BYTE, Tls, TlsError, sealed_len};
