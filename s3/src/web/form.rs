//! Reads the form with which a browser uploads a file: first its fields, which have the signature, and then
//! the file. Anybody can send a form, so only a few bytes are read before the signature is checked.

pub mod policy;
mod signature;
mod unverified;

pub use signature::FormSignature;
pub use unverified::UnverifiedForms;

use crate::http::error::{Error, Kind, Result, quoted};
use crate::http::request::{Head, Target};
use crate::model::metadata::{STORED_HEADERS, Tags};
use bytes::Bytes;
use client::objects::KEY_BYTES_MAX;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::stream::BoxStream;
use futures::{FutureExt, TryStreamExt};
use hyper::Method;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use multer::{Field, Multipart};
use std::collections::BTreeMap;
use std::pin::pin;

/// Maximum size of the fields before the file. The same limit applies to the fields after it.
const FIELDS_BYTES_MAX: usize = 32 * 1024;
const FIELDS_MAX: usize = 100;
/// The limit of RFC 2046.
const BOUNDARY_BYTES_MAX: usize = 70;
/// In the field `key`, this stands for the name of the file.
const FILENAME_VARIABLE: &str = "${filename}";

/// Whether a request without a signature in its head is the upload of a form.
pub fn is_form(head: &Head, target: &Target) -> bool {
    head.method == Method::POST
        && !target.bucket.is_empty()
        && target.key.is_empty()
        && head.param("delete").is_none()
}

/// The fields before the file, by their names in lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields(BTreeMap<String, String>);

impl Fields {
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn add(&mut self, name: String, value: Vec<u8>) -> Result<()> {
        if self.0.len() == FIELDS_MAX {
            return Err(too_large());
        }
        match String::from_utf8(value) {
            Ok(value) if !self.0.contains_key(&name) => self.0.insert(name, value),
            _ => return Err(malformed(format!("the field {} is repeated, or not UTF-8", quoted(&name)))),
        };
        Ok(())
    }

    fn expand_filename(&mut self, path: &str) -> Result<()> {
        let Some(key) = self.0.get_mut("key").filter(|key| key.contains(FILENAME_VARIABLE)) else {
            return Ok(());
        };
        // Some browsers send the whole path.
        let name = path.rsplit(['/', '\\']).next().unwrap_or(path);
        if key.matches(FILENAME_VARIABLE).count() * name.len() > KEY_BYTES_MAX {
            return Err(Kind::KeyTooLongError.because("the name of the file is too long for a key"));
        }
        *key = key.replace(FILENAME_VARIABLE, name);
        Ok(())
    }

    /// The head of the equivalent PutObject request. The POST's own headers are unsigned, so only `Host` is
    /// kept, for the response's `Location`.
    pub fn to_put_head(&self, request: &Head) -> Result<Head> {
        let mut headers = HeaderMap::new();
        headers.extend(request.headers.get("host").map(|host| (hyper::header::HOST, host.clone())));
        for (field, value) in &self.0 {
            let (name, value) = match field.as_str() {
                "acl" => ("x-amz-acl", value.clone()),
                "tagging" => {
                    ("x-amz-tagging", Tags::of_xml(value.as_bytes())?.to_xattr().unwrap_or_default())
                }
                name if name.starts_with("x-amz-")
                    || name == "content-md5"
                    || STORED_HEADERS.contains(&name) =>
                {
                    (name, value.clone())
                }
                _ => continue,
            };
            let (Ok(name), Ok(value)) =
                (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes()))
            else {
                return Err(
                    Kind::InvalidArgument.because(format!("the field {} cannot be a header", quoted(field)))
                );
            };
            headers.append(name, value);
        }
        Ok(Head { method: Method::POST, path: request.path.clone(), query: BTreeMap::new(), headers })
    }
}

/// Feeds the multipart parser on demand, up to a byte limit. Otherwise the parser would buffer all available
/// input, and search for the end of a header without bound.
struct ParserFeeder<'a> {
    body: BoxStream<'a, Result<Bytes>>,
    buffered: Bytes,
    to_parser: UnboundedSender<std::result::Result<Bytes, !>>,
    bytes_allowed: usize,
}

impl ParserFeeder<'_> {
    async fn drive<T>(&mut self, step: impl Future<Output = multer::Result<T>>) -> Result<T> {
        let mut step = pin!(step);
        loop {
            if let Some(done) = step.as_mut().now_or_never() {
                return done.map_err(malformed);
            }
            if self.bytes_allowed == 0 {
                return Err(too_large());
            }
            if self.buffered.is_empty() {
                self.buffered = self.body.try_next().await?.ok_or_else(|| malformed("it ends too early"))?;
            }
            let piece = self.buffered.split_to(self.buffered.len().min(self.bytes_allowed));
            self.bytes_allowed -= piece.len();
            self.to_parser.unbounded_send(Ok(piece)).expect("the parser keeps its input");
        }
    }
}

/// A form that has been read up to the data of its file.
pub struct Form<'a> {
    feeder: ParserFeeder<'a>,
    parser: Multipart<'static>,
    file: Field<'static>,
}

impl<'a> Form<'a> {
    pub async fn begin(head: &Head, body: BoxStream<'a, Result<Bytes>>) -> Result<(Fields, Form<'a>)> {
        let boundary = multer::parse_boundary(head.header("content-type").unwrap_or("")).ok();
        let boundary = boundary.filter(|boundary| (1..=BOUNDARY_BYTES_MAX).contains(&boundary.len()));
        let boundary =
            boundary.ok_or_else(|| malformed("its type is not multipart/form-data with a boundary"))?;
        let (to_parser, input) = unbounded();
        let mut feeder =
            ParserFeeder { body, buffered: Bytes::new(), to_parser, bytes_allowed: FIELDS_BYTES_MAX };
        let mut parser = Multipart::new(input, boundary);
        let mut fields = Fields::default();
        while let Some(mut field) = feeder.drive(parser.next_field()).await? {
            let name = field.name().ok_or_else(|| malformed("a field has no name"))?.to_ascii_lowercase();
            if name == "file" {
                fields.expand_filename(field.file_name().unwrap_or(""))?;
                feeder.bytes_allowed = usize::MAX;
                return Ok((fields, Form { feeder, parser, file: field }));
            }
            let mut value = vec![];
            while let Some(data) = feeder.drive(field.chunk()).await? {
                value.extend_from_slice(&data);
            }
            fields.add(name, value)?;
        }
        Err(Kind::InvalidArgument.because("the form has no field `file`"))
    }

    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        self.feeder.drive(self.file.chunk()).await
    }

    /// Reads what follows the file. As in S3, such fields mean nothing.
    pub async fn finish(self) -> Result<()> {
        let Form { mut feeder, mut parser, file } = self;
        drop(file);
        feeder.bytes_allowed = FIELDS_BYTES_MAX;
        while let Some(mut field) = feeder.drive(parser.next_field()).await? {
            if field.name().is_some_and(|name| name.eq_ignore_ascii_case("file")) {
                return Err(Kind::InvalidArgument.because("a form can have only one file"));
            }
            while feeder.drive(field.chunk()).await?.is_some() {}
        }
        Ok(())
    }
}

fn malformed(why: impl ToString) -> Error {
    let why: String = why.to_string().chars().take(200).collect();
    Kind::MalformedPOSTRequest.because(format!("the form cannot be read: {why}"))
}

fn too_large() -> Error {
    let limit = format!("{FIELDS_MAX} fields with {} KiB in all", FIELDS_BYTES_MAX / 1024);
    Kind::MaxPostPreDataLengthExceededError.because(format!("beside its file, a form can have {limit}"))
}

#[cfg(test)]
mod tests;
