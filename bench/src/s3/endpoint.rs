//! A small S3 client: HTTP/1.1 without TLS, with signatures of version 4 that do not cover the body.

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use chrono::{DateTime, Utc};
use data_encoding::HEXLOWER;
use futures::stream::{self, BoxStream, StreamExt};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Method, Request, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{digest, hmac};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Timeout for the gateway's replies. A put gets one more second for each block.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a listing or an error.
const XML_BYTES_MAX: usize = 8 << 20;
/// Characters that are percent-encoded in query values.
const ESCAPED_CHARS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";
const SIGNED_HEADERS: &str = "host;x-amz-content-sha256;x-amz-date";

type Body = StreamBody<BoxStream<'static, Result<Frame<Bytes>, !>>>;

/// A gateway, and the S3 key for it.
pub(super) struct Endpoint {
    /// `HOST:PORT`.
    address: String,
    region: String,
    key_id: String,
    secret: String,
}

impl Endpoint {
    /// Reads the endpoint and the key from the `AWS_*` environment variables.
    pub fn from_environment() -> anyhow::Result<Endpoint> {
        let variable = |name| {
            std::env::var(name).ok().with_context(|| {
                format!("{name} is not set; after `cairn up --s3`, run `. cairn-data/gateway/env`")
            })
        };
        let url = variable("AWS_ENDPOINT_URL")?;
        let address =
            url.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("http")).and_then(|uri| {
                (uri.path() == "/").then_some(format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(80)))
            });
        Ok(Endpoint {
            address: address.with_context(|| {
                format!("AWS_ENDPOINT_URL={url}: the benchmark needs a gateway without TLS, http://HOST:PORT")
            })?,
            region: variable("AWS_REGION").unwrap_or_else(|_| "us-east-1".into()),
            key_id: variable("AWS_ACCESS_KEY_ID")?,
            secret: variable("AWS_SECRET_ACCESS_KEY")?,
        })
    }

    /// The header `Authorization`. Path and query are in their canonical form already.
    fn authorization(&self, method: &Method, path: &str, query: &str, time: &str) -> String {
        let headers =
            format!("host:{}\nx-amz-content-sha256:{UNSIGNED_PAYLOAD}\nx-amz-date:{time}\n", self.address);
        let request = format!("{method}\n{path}\n{query}\n{headers}\n{SIGNED_HEADERS}\n{UNSIGNED_PAYLOAD}");
        let hash = HEXLOWER.encode(digest::digest(&digest::SHA256, request.as_bytes()).as_ref());
        let scope = format!("{}/{}/s3/aws4_request", &time[..8], self.region);
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}");
        let sign = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let key = scope.split('/').fold(format!("AWS4{}", self.secret).into_bytes(), sign);
        let id = &self.key_id;
        let signature = HEXLOWER.encode(&sign(key, &text));
        format!(
            "AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={SIGNED_HEADERS}, Signature={signature}"
        )
    }
}

/// A connection to a gateway, for one bucket. Keys must need no encoding in a URL.
pub(super) struct Connection {
    endpoint: Arc<Endpoint>,
    bucket: String,
    sender: SendRequest<Body>,
}

impl Connection {
    pub async fn open(endpoint: &Arc<Endpoint>, bucket: &str) -> anyhow::Result<Connection> {
        let socket = TcpStream::connect(&endpoint.address).await;
        let socket = socket.with_context(|| format!("connect to the gateway at {}", endpoint.address))?;
        socket.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioIo::new(socket)).await?;
        // Errors of the connection also surface in its requests, so the task's result is ignored.
        client::task::spawn(connection);
        Ok(Connection { endpoint: endpoint.clone(), bucket: bucket.into(), sender })
    }

    /// Puts an object that consists of `count` times this block.
    pub async fn put(&mut self, key: &str, block: &Bytes, count: u64) -> anyhow::Result<()> {
        let answer = self.send(Method::PUT, key, "", block.clone(), count).await?;
        text_of(answer).await.map(drop)
    }

    /// Reads an object, and returns its length.
    pub async fn get(&mut self, key: &str) -> anyhow::Result<u64> {
        let mut answer = self.send(Method::GET, key, "", Bytes::new(), 0).await?;
        let mut length = 0;
        while let Some(frame) =
            timeout(REPLY_TIMEOUT, answer.frame()).await.context("the gateway is silent")?
        {
            length += frame?.data_ref().map_or(0, |data| data.len() as u64);
        }
        Ok(length)
    }

    /// The keys of one page, and the token of the next one.
    pub async fn list(
        &mut self,
        prefix: &str,
        token: Option<&str>,
    ) -> anyhow::Result<(Vec<String>, Option<String>)> {
        let token =
            token.map(|token| format!("continuation-token={}&", utf8_percent_encode(token, ESCAPED_CHARS)));
        let query = format!(
            "{}list-type=2&prefix={}",
            token.unwrap_or_default(),
            utf8_percent_encode(prefix, ESCAPED_CHARS)
        );
        let page = text_of(self.send(Method::GET, "", &query, Bytes::new(), 0).await?).await?;
        Ok((elements(&page, "Key")?, elements(&page, "NextContinuationToken")?.pop()))
    }

    /// Returns the body of a successful answer.
    async fn send(
        &mut self,
        method: Method,
        key: &str,
        query: &str,
        block: Bytes,
        count: u64,
    ) -> anyhow::Result<Incoming> {
        let path = format!("/{}/{key}", self.bucket);
        let time = DateTime::<Utc>::from(SystemTime::now()).format("%Y%m%dT%H%M%SZ").to_string();
        let length = block.len() as u64 * count;
        let blocks = stream::iter(0..count).map(move |_| Ok(Frame::data(block.clone())));
        let request = Request::builder()
            .method(&method)
            .uri(if query.is_empty() { path.clone() } else { format!("{path}?{query}") })
            .header("host", &self.endpoint.address)
            .header("content-length", length)
            .header("x-amz-content-sha256", UNSIGNED_PAYLOAD)
            .header("authorization", self.endpoint.authorization(&method, &path, query, &time))
            .header("x-amz-date", time)
            .body(StreamBody::new(blocks.boxed()))?;
        let about = || format!("{method} http://{}{path}", self.endpoint.address);
        self.sender.ready().await.with_context(about)?;
        let answer =
            timeout(REPLY_TIMEOUT + Duration::from_secs(count), self.sender.send_request(request)).await;
        let answer = answer.with_context(about)?.with_context(about)?;
        let status = answer.status();
        if !status.is_success() {
            let error = text_of(answer.into_body()).await.unwrap_or_default();
            bail!("{}: {status}: {}", about(), elements(&error, "Message")?.concat().escape_debug());
        }
        Ok(answer.into_body())
    }
}

async fn text_of(body: Incoming) -> anyhow::Result<String> {
    let all = timeout(REPLY_TIMEOUT, Limited::new(body, XML_BYTES_MAX).collect()).await;
    let all = all.context("the gateway is silent")?.map_err(anyhow::Error::from_boxed)?;
    Ok(String::from_utf8(all.to_bytes().into())?)
}

/// The texts of all elements with this name.
fn elements(xml: &str, name: &str) -> anyhow::Result<Vec<String>> {
    let text = |rest: &str| {
        let (text, end) = rest.split_once('<').unwrap_or_default();
        ensure!(end.starts_with('/'), "the gateway has sent an element {name} that is no text");
        Ok(quick_xml::escape::unescape(text)?.into_owned())
    };
    xml.split(&format!("<{name}>")).skip(1).map(text).collect()
}
