//! Answers, and how their bodies are sent.

use crate::http::error::{Error, Kind, Result};
use crate::http::record::{RequestOutcome, RequestRecord};
use crate::http::xml::{DECLARATION, Xml};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::timeout;

/// Interval between the spaces that keep a slow response alive.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum size of one frame of an in-memory response body.
const FRAME_BYTES_MAX: usize = 64 * 1024;

pub enum Content {
    Buffered(Bytes),
    /// A stream of object data with its length. An error closes the connection.
    Stream(u64, BoxStream<'static, Result<Bytes>>),
    /// An XML document that is still being computed. On failure, an error document is sent instead.
    Deferred(BoxStream<'static, Result<Bytes>>),
}

pub struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub content: Content,
}

impl Answer {
    pub fn new(status: StatusCode) -> Answer {
        Answer { status, headers: HeaderMap::new(), content: Content::Buffered(Bytes::new()) }
    }

    pub fn ok() -> Answer {
        Answer::new(StatusCode::OK)
    }

    pub fn no_content() -> Answer {
        Answer::new(StatusCode::NO_CONTENT)
    }

    pub fn xml(xml: Xml) -> Answer {
        Answer::of_xml(Content::Buffered([DECLARATION, &xml.finish()].concat().into()))
    }

    fn of_xml(content: Content) -> Answer {
        Answer { content, ..Answer::ok() }.with_header(CONTENT_TYPE.as_str(), "application/xml")
    }

    pub fn error(error: &Error, request_id: &str) -> Answer {
        Answer { status: error.kind.status(), ..Answer::xml(error.xml(request_id)) }
    }

    /// Answers with the document that `work` produces. If `work` is slow, sends status 200 and then spaces,
    /// so that the client does not time out. A later error goes into the body, where S3 clients expect it.
    pub async fn with_keepalive(work: impl Future<Output = Result<Xml>> + Send + 'static) -> Result<Answer> {
        Answer::with_keepalive_every(KEEPALIVE_INTERVAL, work).await
    }

    async fn with_keepalive_every(
        every: Duration,
        work: impl Future<Output = Result<Xml>> + Send + 'static,
    ) -> Result<Answer> {
        let mut work = Box::pin(work);
        if let Ok(done) = timeout(every, &mut work).await {
            return done.map(Answer::xml);
        }
        let rest = stream::unfold(Some(work), move |work| async move {
            let mut work = work?;
            Some(match timeout(every, &mut work).await {
                Ok(done) => (done.map(|xml| xml.finish().into()), None),
                Err(_) => (Ok(Bytes::from_static(b" ")), Some(work)),
            })
        });
        Ok(Answer::of_xml(Content::Deferred(stream::iter([Ok(DECLARATION.into())]).chain(rest).boxed())))
    }

    /// Sets a header, unless HTTP does not allow its value.
    pub fn with_header(mut self, name: &str, value: impl AsRef<str>) -> Answer {
        if let (Ok(name), Ok(value)) =
            (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_ref().as_bytes()))
        {
            self.headers.insert(name, value);
        }
        self
    }

    /// Adds a header of the request to those on which the answer depends. Some caches read only one line of them.
    pub fn varying_by(self, name: &str) -> Answer {
        let earlier = self.headers.get("vary").and_then(|names| names.to_str().ok());
        let names = earlier.map_or(name.into(), |earlier| format!("{earlier}, {name}"));
        self.with_header("vary", names)
    }

    pub fn with_opt_header(self, name: &str, value: Option<impl AsRef<str>>) -> Answer {
        value.into_iter().fold(self, |answer, value| answer.with_header(name, value))
    }

    pub fn into_response(self, mut record: RequestRecord) -> Response<AnswerBody> {
        let Answer { status, headers, content } = self.with_header("x-amz-request-id", &record.id);
        if matches!(content, Content::Buffered(_)) {
            record.outcome = RequestOutcome::Answered(status);
        }
        let mut response = Response::new(AnswerBody { status, content, record });
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        response
    }
}

/// The body of an answer. The request ends when it is dropped.
pub struct AnswerBody {
    status: StatusCode,
    content: Content,
    record: RequestRecord,
}

impl AnswerBody {
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes>>> {
        let next = match &mut self.content {
            // Hand out copied pieces, so that the request keeps its permit until the client has read the
            // document.
            Content::Buffered(data) => {
                let piece = Bytes::copy_from_slice(&data.split_to(data.len().min(FRAME_BYTES_MAX)));
                return Poll::Ready((!piece.is_empty()).then_some(Ok(piece)));
            }
            Content::Stream(_, stream) | Content::Deferred(stream) => ready!(stream.poll_next_unpin(cx)),
        };
        match (&next, &mut self.content) {
            (Some(Ok(data)), Content::Stream(left, _)) => {
                *left = left.saturating_sub(data.len() as u64);
                if *left == 0 {
                    self.record.outcome = RequestOutcome::Answered(self.status);
                }
            }
            (Some(Ok(_)), _) => {}
            (None, _) => self.record.outcome = RequestOutcome::Answered(self.status),
            (Some(Err(error)), Content::Deferred(_)) if error.kind != Kind::NoAnswer => {
                self.record.on_error(error);
                self.content = Content::Buffered(Bytes::new());
                return Poll::Ready(Some(Ok(error.xml(&self.record.id).finish().into())));
            }
            (Some(Err(error)), _) => {
                self.record.on_error(error);
                self.record.outcome = RequestOutcome::Aborted;
            }
        }
        Poll::Ready(next)
    }
}

impl Body for AnswerBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>>>> {
        let next = ready!(self.poll_data(cx));
        if let Some(Ok(data)) = &next {
            self.record.sent_bytes += data.len() as u64;
        }
        Poll::Ready(next.map(|data| data.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.size_hint().exact() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Buffered(data) => SizeHint::with_exact(data.len() as u64),
            Content::Stream(left, _) => SizeHint::with_exact(*left),
            Content::Deferred(_) => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    /// The end of the body of an answer that has begun with a space before `result` was known.
    async fn late(result: Result<Xml>) -> Result<Bytes> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let answer =
            Answer::with_keepalive_every(Duration::from_millis(1), async { receiver.await.unwrap() }).await;
        let record = RequestRecord::new(&Default::default(), ([127, 0, 0, 1], 1).into());
        let mut body = answer.unwrap().into_response(record).into_body();
        for expected in [DECLARATION, " "] {
            assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), expected);
        }
        assert!(sender.send(result).is_ok());
        Ok(body.collect().await?.to_bytes())
    }

    #[tokio::test]
    async fn after_spaces_comes_the_result_or_the_error_but_never_an_unknown_outcome() {
        assert_eq!(late(Ok(Xml::without_namespace("A"))).await.unwrap(), "<A></A>");
        let refused = late(Err(Kind::InvalidPart.because(""))).await.unwrap();
        assert!(refused.starts_with(b"<Error><Code>InvalidPart<"));
        assert!(late(Err(Kind::NoAnswer.because(""))).await.is_err());
    }

    #[tokio::test]
    async fn a_request_lasts_until_its_large_document_is_taken() {
        let text = "x".repeat(3 * FRAME_BYTES_MAX);
        let answer = Answer { content: Content::Buffered(text.clone().into()), ..Answer::ok() };
        let record = RequestRecord::new(&Default::default(), ([127, 0, 0, 1], 1).into());
        let mut body = answer.into_response(record).into_body();
        let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(!body.is_end_stream());
        assert!([first, body.collect().await.unwrap().to_bytes()].concat() == text.as_bytes());
    }
}
