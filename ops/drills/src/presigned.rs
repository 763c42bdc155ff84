//! Requests to an S3 gateway by signed URLs, for drills and tests.

use data_encoding::BASE64;
use ring::hmac;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, UNIX_EPOCH};

const VALID_FOR: Duration = Duration::from_secs(3600);

/// A gateway, and an S3 key for it.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Signer {
    pub gateway: SocketAddr,
    pub key_id: String,
    pub secret: String,
}

impl Signer {
    /// Sends the head of a request on a new connection, which the gateway closes after its answer. Each of the
    /// further `headers` ends its line.
    pub fn begin(&self, method: &str, path: &str, length: usize, headers: &str) -> io::Result<TcpStream> {
        let Signer { gateway, key_id, secret } = self;
        let expires = (UNIX_EPOCH.elapsed().map_err(io::Error::other)? + VALID_FOR).as_secs();
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
        let signature = hmac::sign(&key, format!("{method}\n\n\n{expires}\n{path}").as_bytes());
        let signature = BASE64.encode(signature.as_ref()).replace('+', "%2B");

        let url = format!("{path}?AWSAccessKeyId={key_id}&Expires={expires}&Signature={signature}");
        let head = format!("{method} {url} HTTP/1.1\r\nHost: {gateway}\r\nConnection: close\r\n");
        let mut stream = TcpStream::connect(gateway)?;
        stream.write_all(format!("{head}{headers}Content-Length: {length}\r\n\r\n").as_bytes())?;
        Ok(stream)
    }
}
