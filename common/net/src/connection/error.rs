//! How a call can fail.

use common::Refusal;
use std::io;

/// Why a call got no answer.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The connection cannot be made.
    #[error("connect to {addr}: {source}")]
    Dial { addr: String, source: io::Error },
    /// The connection broke. It is unknown whether the request was carried out.
    #[error("the connection to {addr} broke")]
    Closed { addr: String },
    /// No answer in time. It is unknown whether the request was carried out.
    #[error("no answer from {addr} within {ms} ms")]
    Timeout {
        addr: String,
        /// How long the caller waited, in milliseconds.
        ms: u64,
    },
    /// The other side refused the connection or the request.
    #[error("{addr} refuses: {refusal}")]
    Refused { addr: String, refusal: Refusal },
}
