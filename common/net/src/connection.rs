//! Framed connections: connecting, sending requests and serving them. This folder owns their sockets and
//! tasks. It imports `tls`, `credentials` and `host`, and understands no message but greetings, notices and refusals.

pub(crate) mod conn;
pub(crate) mod connect;
pub(crate) mod dial;
pub(crate) mod distances;
pub(crate) mod error;
pub(crate) mod frame;
pub(crate) mod gate;
pub(crate) mod greeting;
pub(crate) mod link;
pub mod local_socket;
pub(crate) mod newcomers;
pub(crate) mod out;
pub(crate) mod progress;
pub(crate) mod requests;
pub mod resolver;
pub(crate) mod serve;
pub(crate) mod stream;
pub(crate) mod untaken;

#[cfg(test)]
mod tests;
