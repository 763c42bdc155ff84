//! Deletes one object, or many.

use super::{CONFLICT_ATTEMPTS_MAX, OpContext, contention_error};
use crate::auth::signature::PayloadAuth;
use crate::body::RawBody;
use crate::body::checksum::DeclaredDigests;
use crate::http::answer::Answer;
use crate::http::error::{Error, Kind, Result, is_missing, not_implemented};
use crate::http::request::{check_key, check_version};
use crate::http::xml::{Fields, ListDocument, Xml, malformed};
use crate::model::conditions::Precondition;
use client::Code;
use client::objects::{Condition, Deletion};
use common::Refusal;

const KEYS_MAX: usize = 1000;

pub async fn delete_object(call: OpContext) -> Result<Answer> {
    match Precondition::of(&call.head)? {
        Precondition::Any => {
            ignore_missing(call.bucket.delete_one(deletion(call.key(), Condition::Any)).await)?
        }
        Precondition::Absent => return Err(not_implemented("If-None-Match in a delete")),
        precondition => delete_if_match(&call, call.key(), &precondition).await?,
    }
    Ok(Answer::no_content())
}

fn deletion(key: &str, condition: Condition) -> Deletion {
    Deletion::Key { key: key.into(), condition }
}

/// Without a condition, a missing object is as good as a deleted one.
fn ignore_missing(deleted: client::Result<()>) -> Result<()> {
    deleted.or_else(|error| if is_missing(&error) { Ok(()) } else { Err(Error::from_mutation(error)) })
}

async fn delete_if_match(call: &OpContext, key: &str, precondition: &Precondition) -> Result<()> {
    for _ in 0..CONFLICT_ATTEMPTS_MAX {
        let info = call.stat_for_write(key).await?.ok_or_else(|| Error::no_such_key(key))?.info;
        precondition.check(key, Some(&info))?;
        match call.bucket.delete_one(deletion(key, Condition::Is(info.version))).await {
            Err(error) if error.code() == Some(Code::ConditionFailed) => {}
            done => return done.map_err(Error::from_mutation),
        }
    }
    Err(contention_error())
}

pub async fn delete_objects(call: OpContext, body: &mut RawBody) -> Result<Answer> {
    let expected = DeclaredDigests::of(&call.head)?;
    // Require a checksum or a signed body, because a corrupted list would delete the wrong objects.
    let is_signed =
        matches!(call.payload, PayloadAuth::Digest(_) | PayloadAuth::Chunks { signer: Some(_), .. });
    if expected.md5.is_none() && expected.algorithm.is_none() && !is_signed {
        let message = "DeleteObjects needs Content-MD5 or an x-amz-checksum header";
        return Err(Kind::InvalidRequest.because(message));
    }
    let (body, _memory) = call.read_xml(body, expected).await?;
    let document = ListDocument::parse(&body, "Delete", "Object", KEYS_MAX)?;
    let keys =
        document.items.iter().map(|item| item.get("Key").ok_or_else(|| malformed("an object has no Key")));
    let keys = keys.collect::<Result<Vec<_>>>()?;
    let results = delete_all(&call, &keys, &document.items).await.map_err(Error::after_partial_write)?;
    let is_quiet =
        document.fields.get("Quiet").is_some_and(|quiet| quiet.trim().eq_ignore_ascii_case("true"));
    let mut xml = Xml::new("DeleteResult");
    for ((key, item), result) in keys.iter().zip(&document.items).zip(results) {
        if result.is_err() || !is_quiet {
            xml.element(if result.is_ok() { "Deleted" } else { "Error" }, |xml| {
                xml.text("Key", key).optional("VersionId", item.get("VersionId"));
                if let Err(error) = &result {
                    xml.text("Code", error.kind.name()).text("Message", &error.message);
                }
            });
        }
    }
    Ok(Answer::xml(xml))
}

/// The result for each key. If the call as a whole fails, some keys may have been deleted.
async fn delete_all(call: &OpContext, keys: &[&str], items: &[Fields]) -> Result<Vec<Result<()>>> {
    let mut results: Vec<Result<()>> =
        keys.iter().zip(items).map(|(key, item)| check_item(key, item)).collect();
    let (conditional, plain): (Vec<usize>, Vec<usize>) =
        (0..keys.len()).filter(|at| results[*at].is_ok()).partition(|at| items[*at].get("ETag").is_some());
    let deletions = plain.iter().map(|at| deletion(keys[*at], Condition::Any)).collect();
    let codes = call.bucket.delete(deletions).await.map_err(Error::from_mutation)?;
    for (at, code) in plain.into_iter().zip(codes) {
        // The masters have applied the batch, so a refused key was definitely not deleted.
        let refusal = code.map(|code| client::Error::from(Refusal::new(code, keys[at])));
        results[at] = refusal.filter(|error| !is_missing(error)).map_or(Ok(()), |error| Err(error.into()));
    }
    for at in conditional {
        let precondition = Precondition::EtagMatches(items[at].get("ETag").unwrap_or("").into());
        results[at] = match delete_if_match(call, keys[at], &precondition).await {
            Err(error) if error.kind.status().is_server_error() || error.kind == Kind::NoSuchBucket => {
                return Err(error);
            }
            result => result,
        };
    }
    Ok(results)
}

fn check_item(key: &str, item: &Fields) -> Result<()> {
    if item.get("Size").or(item.get("LastModifiedTime")).is_some() {
        return Err(not_implemented("conditions on size or time"));
    }
    check_key(key).and_then(|()| check_version(item.get("VersionId")))
}
