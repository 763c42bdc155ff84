//! Runs the checks common to all requests, and then calls the operation.

use crate::GatewayState;
use crate::auth::caps::Payer;
use crate::auth::signature::{PayloadAuth, Signature, v4_required_error};
use crate::body::RawBody;
use crate::http::answer::{Answer, AnswerBody, Content};
use crate::http::connections::IdleTracker;
use crate::http::error::{Error, Kind, Result};
use crate::http::limits::{Caller, MemoryBudget};
use crate::http::record::RequestRecord;
use crate::http::request::{Head, Target, check_version};
use crate::http::time;
use crate::ops::route::Op;
use crate::ops::route::features::{self, ObjectProperties};
use crate::ops::{self, OpContext};
use crate::web::form::policy::Policy;
use crate::web::form::{self, Form, FormSignature};
use crate::web::public;
use client::objects::S3Key;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Method, Request, Response};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// What the requests of one connection share.
pub struct Connection {
    pub shared: Arc<GatewayState>,
    pub peer: SocketAddr,
    pub activity: IdleTracker,
    /// Whether the client may still be sending the body of the last request.
    pub has_unread_body: AtomicBool,
}

/// Handles one request. Returning an error closes the connection without a response.
pub async fn handle_request(
    connection: Arc<Connection>,
    request: Request<Incoming>,
) -> Result<Response<AnswerBody>> {
    let mut record = RequestRecord::new(&connection.shared.metrics, connection.peer);
    let (parts, body) = request.into_parts();
    let is_head = parts.method == Method::HEAD;
    let expects = parts.headers.contains_key("expect");
    let origin = parts.headers.get("origin").cloned();
    let payer = Payer::new(connection.shared.client.clone());
    let mut body = RawBody::new(body, payer.clone());
    let mut is_signed = false;
    let result = RequestHandler { connection: &connection, record: &mut record, payer: &payer }
        .run(parts, &mut body, &mut is_signed)
        .await;
    record.received_bytes = body.received_bytes;
    let mut answer = match result {
        Ok(answer) => Answer { content: payer.pay_for(answer.content), ..answer },
        Err(mut error) => {
            if error.kind == Kind::QuotaExceeded {
                // The masters' message has a path relative to the bucket, so add the bucket.
                error.message += &format!(" (in the bucket {:?})", record.target.bucket);
            }
            record.on_error(&error);
            if error.kind == Kind::NoAnswer {
                return Err(error);
            }
            Answer::error(&error, &record.id)
        }
    };
    if is_signed {
        answer = for_its_caller_only(answer);
    }
    if is_head {
        answer.content = Content::Buffered(Default::default());
    }
    connection.has_unread_body.store(!body.has_ended(), Ordering::Relaxed);
    // Close the connection if the body is unread, or if an expected `100 Continue` was never sent: `botocore`
    // would then misread the next response.
    if !body.has_ended() || (expects && body.received_bytes == 0) {
        answer = answer.with_header("connection", "close");
    }
    Ok(connection.shared.cors.add_headers(answer, origin.as_ref()).into_response(record))
}

/// Keeps shared caches from giving an answer to others. `Cache-Control` cannot do that, since it is an attribute
/// of the object, which programs copy.
fn for_its_caller_only(answer: Answer) -> Answer {
    answer
        .varying_by("Authorization")
        .with_header("cdn-cache-control", "no-store")
        .with_header("x-accel-expires", "0")
}

/// Parses and authenticates one request, and then runs the operation that it asks for.
struct RequestHandler<'a> {
    connection: &'a Connection,
    record: &'a mut RequestRecord,
    payer: &'a Payer,
}

impl RequestHandler<'_> {
    async fn run(self, parts: Parts, body: &mut RawBody, is_signed: &mut bool) -> Result<Answer> {
        let shared = &self.connection.shared;
        let head = Head::parse(parts.method, &parts.uri, parts.headers)?;
        *is_signed = Signature::is_present(&head);
        let target = Target::of(&head, shared.domain.as_deref())?;
        self.record.target = target.clone();
        if head.method == Method::OPTIONS {
            self.record.op = "Preflight";
            return shared.cors.preflight(&head);
        }
        match *is_signed {
            false if form::is_form(&head, &target) => {
                Box::pin(self.run_form_upload(head, target, body)).await
            }
            false if !shared.public.is_off() => {
                self.run_anonymous(head, target, body).await.map_err(public::redact_error)
            }
            _ => self.run_signed(head, target, body).await,
        }
    }

    /// Handles a signed request. The body is not read until the signature is verified.
    async fn run_signed(mut self, mut head: Head, target: Target, body: &mut RawBody) -> Result<Answer> {
        let shared = &self.connection.shared;
        let claim = Signature::take(&mut head, time::now().as_secs())?;
        let s3_key = shared.keys.get(claim.key_id()).await?;
        let payload = claim.verify(&head, &target, &s3_key.secret.0)?;
        self.record.s3_key = Some(s3_key.clone());
        head.params_to_headers()?;
        let op = Op::of(&head, &target)?;
        self.record.op = op.name();
        if matches!(claim, Signature::V2(_)) && !op.is_get_or_put() {
            return Err(v4_required_error(op.name()));
        }
        if !head.is_read() {
            check_write_access(&s3_key)?;
        }
        check_target(op, &head, &target)?;
        // A request waits for its cap before it takes a place that other keys could use.
        self.payer.pay_request(s3_key.client).await;
        let has_secret = head.header("authorization").is_some();
        let memory = self.admit(if has_secret {
            Caller::KeyOwner(s3_key.client)
        } else {
            Caller::Presigned(s3_key.client)
        })?;
        check_features(shared, &head, &target).await?;
        let user = s3_key.client.0.into();
        let call = OpContext::new(shared.clone(), head, target, s3_key, payload, memory);
        let answer = client::for_user(user, ops::run(op, call, body)).await?;
        Ok(if op.reports_encryption() { with_sse_header(shared, answer) } else { answer })
    }

    async fn run_anonymous(mut self, head: Head, target: Target, body: &mut RawBody) -> Result<Answer> {
        let shared = &self.connection.shared;
        let op = public_operation(&head, &target)?;
        self.record.op = op.name();
        check_target(op, &head, &target)?;
        let memory = self.admit(Caller::Anonymous(self.connection.peer.ip()))?;
        let s3_key = public::key_for_read(shared, &target).await?;
        self.payer.pay_request(s3_key.client).await;
        let call = OpContext::new(shared.clone(), head, target, s3_key, PayloadAuth::Unsigned, memory);
        Ok(with_sse_header(shared, ops::run(op, call, body).await?))
    }

    async fn run_form_upload(
        mut self,
        request: Head,
        mut target: Target,
        body: &mut RawBody,
    ) -> Result<Answer> {
        let shared = &self.connection.shared;
        let sent = body.remaining_length();
        self.record.op = "PostObject";
        let body = body.stream();
        let verify = async {
            let (fields, form) = Form::begin(&request, body).await?;
            let claim = FormSignature::of(&fields)?;
            let s3_key = shared.keys.get(&claim.key_id).await?;
            claim.verify(&s3_key.secret.0)?;
            Ok((fields, form, s3_key))
        };
        let (fields, form, s3_key) = shared.unverified_forms.run(verify).await?;
        self.record.s3_key = Some(s3_key.clone());
        let key = fields.get("key").filter(|key| !key.is_empty());
        target.key = key.ok_or_else(|| Kind::InvalidArgument.because("the form lacks the field key"))?.into();
        self.record.target = target.clone();
        let policy = Policy::parse(fields.get("policy").unwrap_or(""))?;
        policy.check(&fields, &target.bucket, time::now().as_secs())?;
        check_write_access(&s3_key)?;
        target.check()?;
        let head = fields.to_put_head(&request)?;
        self.payer.pay_request(s3_key.client).await;
        let memory = self.admit(Caller::Presigned(s3_key.client))?;
        check_features(shared, &head, &target).await?;
        let call = OpContext::new(shared.clone(), head, target, s3_key, PayloadAuth::Unsigned, memory);
        Ok(with_sse_header(shared, ops::post::object(call, fields, form, policy.length_range, sent).await?))
    }

    /// Applies admission control. `caller` may name an S3 key only after the signature is verified.
    fn admit(&mut self, caller: Caller) -> Result<MemoryBudget> {
        let (permit, memory) = self.connection.shared.limits.admit(caller)?;
        self.record.permit = Some((permit, self.connection.activity.mark_busy()));
        Ok(memory)
    }
}

/// The operation of an unsigned request, if anonymous callers may use it.
fn public_operation(head: &Head, target: &Target) -> Result<Op> {
    let op = Op::of(head, target).ok().filter(|op| matches!(op, Op::GetObject | Op::HeadObject));
    let op = op.filter(|_| !public::is_in_snapshot(target)).ok_or_else(public::not_public_error)?;
    // `response-*` overrides headers, so a link could serve any public file as HTML, or under any file name.
    if head.query.keys().any(|name| name.starts_with("response-")) {
        return Err(Kind::InvalidRequest.because("the parameters response-* need a signed request"));
    }
    Ok(op)
}

fn check_write_access(s3_key: &S3Key) -> Result<()> {
    if s3_key.write {
        Ok(())
    } else {
        Err(Kind::AccessDenied.because(format!("the S3 key {} may only read", s3_key.name)))
    }
}

fn check_target(op: Op, head: &Head, target: &Target) -> Result<()> {
    target.check().map_err(|error| match op {
        // A response to HEAD has no body that could explain the error, so report 404.
        Op::HeadObject => Error { kind: Kind::NoSuchKey, ..error },
        Op::HeadBucket => Error { kind: Kind::NoSuchBucket, ..error },
        _ => error,
    })?;
    check_version(head.param("versionId"))
}

/// Refuses headers that ask for a feature which the target would not get.
async fn check_features(shared: &GatewayState, head: &Head, target: &Target) -> Result<()> {
    let wants_public = head.header("x-amz-acl").is_some_and(|acl| acl.eq_ignore_ascii_case("public-read"));
    let is_public = wants_public && !target.key.is_empty() && public::is_public(shared, target).await?;
    features::check_headers(head, ObjectProperties { is_public, is_encrypted: shared.encrypted_disks })
}

fn with_sse_header(shared: &GatewayState, answer: Answer) -> Answer {
    if shared.encrypted_disks { answer.with_header("x-amz-server-side-encryption", "AES256") } else { answer }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::request::tests::head;

    #[test]
    fn a_stranger_can_only_ask_for_present_objects() {
        let op = |line: &str| {
            let head = head(line, &[]);
            public_operation(&head, &Target::of(&head, None).unwrap()).ok()
        };
        assert_eq!([op("GET /b/k?v=1"), op("HEAD /b/k")], [Some(Op::GetObject), Some(Op::HeadObject)]);
        let reads = ["/", "/b", "/b/k?acl", "/b/k?tagging", "/b/k?attributes", "/b/k?uploadId=1"];
        let others = ["/b/k?response-content-type=a", "/b/.snapshot/s/k", "/b/d/%2Esnapshot/s/k"];
        for path in reads.iter().chain(&others) {
            assert_eq!(op(&format!("GET {path}")), None, "{path}");
        }
        for line in ["PUT /b/k", "DELETE /b/k", "POST /b/k?uploads", "HEAD /b"] {
            assert_eq!(op(line), None, "{line}");
        }
    }
}
