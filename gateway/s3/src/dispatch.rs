//! Takes a request through the checks that all have in common, to its operation.

use crate::answer::{Answer, AnswerBody, Content};
use crate::body::RawBody;
use crate::error::{Error, Kind, Result};
use crate::limits::Caller;
use crate::ops::{self, Call};
use crate::record::Record;
use crate::request::{Head, Target, check_version};
use crate::route::Op;
use crate::server::Connection;
use crate::signature::{Claim, too_weak};
use crate::time;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Method, Request, Response};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// An error ends the connection without an answer.
pub async fn answer(connection: Arc<Connection>, request: Request<Incoming>) -> Result<Response<AnswerBody>> {
    let mut record = Record::new(&connection.shared.counts, connection.peer);
    let (parts, body) = request.into_parts();
    let (is_head, expects) = (parts.method == Method::HEAD, parts.headers.contains_key("expect"));
    let mut body = RawBody::new(body);
    let result = match admit(&connection, parts, &mut record).await {
        Ok((op, call)) => ops::run(op, call, &mut body).await,
        Err(error) => Err(error),
    };
    record.received = body.received;
    let mut answer = match result {
        Ok(answer) => answer,
        Err(mut error) => {
            if error.kind == Kind::QuotaExceeded {
                // The masters name the directory from the bucket on.
                error.message += &format!(" (in the bucket {:?})", record.target.bucket);
            }
            record.on_error(&error);
            if error.kind == Kind::NoAnswer {
                return Err(error);
            }
            Answer::error(&error, &record.id)
        }
    };
    if is_head {
        answer.content = Content::Whole(Default::default());
    }
    connection.has_unread_body.store(!body.has_ended(), Ordering::Relaxed);
    // `botocore` misreads the next answer on a connection on which it has waited for `100 Continue` in vain.
    if !body.has_ended() || (expects && body.received == 0) {
        answer = answer.with("connection", "close");
    }
    Ok(answer.into_response(record))
}

/// Decides whether a request is worked on. It reads no body.
async fn admit(connection: &Connection, parts: Parts, record: &mut Record) -> Result<(Op, Call)> {
    let shared = &connection.shared;
    let mut head = Head::parse(parts.method, &parts.uri, parts.headers)?;
    let target = Target::of(&head, shared.domain.as_deref())?;
    record.target = target.clone();
    let claim = Claim::take(&mut head, time::now().as_secs())?;
    let s3_key = shared.keys.get(claim.key_id()).await?;
    let payload = claim.verify(&head, &target, &s3_key.secret.0)?;
    record.s3_key = Some(s3_key.clone());
    head.adopt_params()?;
    let op = Op::of(&head, &target)?;
    record.op = op.name();
    if matches!(claim, Claim::V2(_)) && !op.moves_one_object() {
        return Err(too_weak(op.name()));
    }
    if !s3_key.write && !matches!(head.method, Method::GET | Method::HEAD) {
        return Err(Kind::AccessDenied.because(format!("the S3 key {} may only read", s3_key.name)));
    }
    target.check().map_err(|error| match op {
        // These answers have no body that could say more.
        Op::HeadObject => Error { kind: Kind::NoSuchKey, ..error },
        Op::HeadBucket => Error { kind: Kind::NoSuchBucket, ..error },
        _ => error,
    })?;
    check_version(head.param("versionId"))?;
    // Only now, so that strangers cannot take the places.
    let caller = Caller { s3_key: s3_key.client, has_url: head.header("authorization").is_none() };
    let (permit, memory) = shared.limits.admit(caller)?;
    record.permit = Some((permit, connection.activity.busy()));
    Ok((op, Call::new(shared.clone(), head, target, s3_key, payload, memory)))
}
