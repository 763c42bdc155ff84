//! The values are those of the examples in the documentation of Amazon S3.

mod urls;

use super::*;
use crate::http::request::tests::head;
use data_encoding::HEXLOWER;
use proptest::prelude::*;
use ring::{digest, hmac};

pub const ID: &str = "AKIAIOSFODNN7EXAMPLE";
pub const SECRET: &[u8] = b"wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
const CREDENTIAL: &str = "AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request";
/// 20130524T000000Z.
pub const NOW: u64 = 1_369_353_600;
/// The name and value of a header.
type Header = (&'static str, &'static str);
const HOST: Header = ("host", "examplebucket.s3.amazonaws.com");
const NO_BODY: Header =
    ("x-amz-content-sha256", "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
const V2_EXPIRES: u64 = 1_175_139_620;
/// The signatures of the two requests of `chunked_example`.
pub const CHUNKED_SIGNATURES: [&str; 2] = [
    "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9",
    "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e",
];

pub fn sha256(data: impl AsRef<[u8]>) -> String {
    HEXLOWER.encode(digest::digest(&digest::SHA256, data.as_ref()).as_ref())
}

/// Signs with version 4, as a client does.
pub fn sign(scope: &str, text: &str) -> String {
    let step = |key: Vec<u8>, part: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
    };
    HEXLOWER.encode(&scope.split('/').chain([text]).fold([b"AWS4", SECRET].concat(), step))
}

fn verify(mut head: Head, now: u64) -> std::result::Result<PayloadAuth, Kind> {
    let verified = Target::of(&head, Some("s3.amazonaws.com"))
        .and_then(|target| Signature::take(&mut head, now)?.verify(&head, &target, SECRET));
    verified.map_err(|error| error.kind)
}

fn refusal(head: Head, now: u64) -> Option<Kind> {
    verify(head, now).err()
}

/// A request in which all headers are signed.
fn signed(line: &str, headers: &[(&str, &str)], signature: &str) -> Head {
    let mut headers = [headers, &[("x-amz-date", "20130524T000000Z")]].concat();
    headers.sort_unstable();
    let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let value =
        format!("AWS4-HMAC-SHA256 Credential={CREDENTIAL},SignedHeaders={names}, Signature={signature}");
    head(line, &[&headers[..], &[("authorization", &value)]].concat())
}

fn with(mut head: Head, name: &'static str, value: &str) -> Head {
    head.headers.append(name, value.parse().unwrap());
    head
}

fn get() -> Head {
    let signature = "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41";
    signed("GET /test.txt", &[HOST, NO_BODY, ("range", "bytes=0-9")], signature)
}

fn url() -> String {
    format!(
        "/test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={CREDENTIAL}&X-Amz-Date=20130524T000000Z\
         &X-Amz-Expires=86400&X-Amz-SignedHeaders=host\
         &X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404"
    )
}

fn v2_url(more: &str) -> Head {
    let query =
        format!("AWSAccessKeyId=A&Expires={V2_EXPIRES}&Signature=NpgCjnDzrM%2BWFzoENXmpNDUsSn8%3D{more}");
    head(&format!("GET /photos/puppy.jpg?{query}"), &[("host", "johnsmith.s3.amazonaws.com")])
}

/// What the examples of 66,560 bytes in signed chunks say about their bodies.
pub fn chunked_example(has_trailer: bool) -> PayloadAuth {
    let mut headers = vec![
        ("host", "s3.amazonaws.com"),
        ("content-encoding", "aws-chunked"),
        ("x-amz-decoded-content-length", "66560"),
        ("x-amz-storage-class", "REDUCED_REDUNDANCY"),
    ];
    if has_trailer {
        headers.push(("x-amz-content-sha256", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"));
        headers.push(("x-amz-trailer", "x-amz-checksum-crc32c"));
    } else {
        headers.push(("x-amz-content-sha256", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"));
        headers.push(("content-length", "66824"));
    }
    let signature = CHUNKED_SIGNATURES[usize::from(has_trailer)];
    verify(signed("PUT /examplebucket/chunkObject.txt", &headers, signature), NOW).unwrap()
}

#[test]
fn the_published_signatures_are_accepted() {
    let put = [
        HOST,
        ("date", "Fri, 24 May 2013 00:00:00 GMT"),
        ("x-amz-storage-class", "REDUCED_REDUNDANCY"),
        ("x-amz-content-sha256", "44ce7dd67c959e0d3524ffac1771dfbba87d2b6b4b4e99e42034a8b803f8b072"),
    ];
    let plain = [HOST, NO_BODY];
    for request in [
        get(),
        signed(
            "PUT /test$file.text",
            &put,
            "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd",
        ),
        signed("GET /?lifecycle", &plain, "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
        signed(
            "GET /?prefix=J&max-keys=2",
            &plain,
            "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
        ),
    ] {
        assert!(matches!(verify(request.clone(), NOW), Ok(PayloadAuth::Digest(_))), "{request:?}");
    }
    assert!(matches!(verify(head(&format!("GET {}", url()), &[HOST]), NOW), Ok(PayloadAuth::Unsigned)));
    assert_eq!(refusal(v2_url(""), V2_EXPIRES), None);
}

#[test]
fn signatures_are_valid_for_a_limited_time() {
    assert_eq!([NOW - 900, NOW + 900].map(|now| refusal(get(), now)), [None; 2]);
    assert_eq!([NOW - 901, NOW + 901].map(|now| refusal(get(), now)), [Some(Kind::RequestTimeTooSkewed); 2]);
    let at = |url: &str, now| refusal(head(&format!("GET {url}"), &[HOST]), now);
    assert_eq!(at(&url(), NOW + 86_400), None);
    assert_eq!(at(&url(), NOW + 86_401), Some(Kind::AccessDenied));
    assert_eq!(at(&url(), NOW - 901), Some(Kind::RequestTimeTooSkewed));
    assert_eq!(at(&url().replace("86400", "604801"), NOW), Some(Kind::AuthorizationQueryParametersError));
    assert_eq!(refusal(v2_url(""), V2_EXPIRES + 1), Some(Kind::AccessDenied));
    assert_eq!(refusal(v2_url(""), V2_EXPIRES - 8 * 86_400), Some(Kind::AccessDenied));
}

#[test]
fn nothing_can_be_added_to_a_signed_request() {
    for (request, now) in
        [(get(), NOW), (head(&format!("GET {}", url()), &[HOST]), NOW), (v2_url(""), V2_EXPIRES)]
    {
        assert_eq!(refusal(with(request.clone(), "x-amz-copy-source", "b/k"), now), Some(Kind::AccessDenied));
        assert_eq!(refusal(with(request.clone(), "user-agent", "any"), now), None);
        for name in ["acl", "x-amz-copy-source", "response-content-type"] {
            let mut longer = request.clone();
            longer.query.insert(name.into(), "a".into());
            assert!(refusal(longer, now).is_some(), "{name}");
        }
        assert_eq!(
            refusal(Head { method: hyper::Method::PUT, ..request }, now),
            Some(Kind::SignatureDoesNotMatch)
        );
    }
    assert_eq!(refusal(with(get(), "range", "bytes=10-"), NOW), Some(Kind::SignatureDoesNotMatch));
    assert_eq!(refusal(head("GET /test.txt", &[HOST]), NOW), Some(Kind::AccessDenied));
}

#[test]
fn a_signed_source_cannot_be_cut_at_a_comma() {
    let request = signed("PUT /k", &[HOST, NO_BODY, ("x-amz-copy-source", "b/secret")], "00");
    // It is refused whatever the signature is.
    assert_eq!(refusal(request.clone(), NOW), Some(Kind::SignatureDoesNotMatch));
    assert_eq!(refusal(with(request, "x-amz-copy-source", "public"), NOW), Some(Kind::AccessDenied));
}

#[test]
fn each_changed_byte_of_a_url_is_refused() {
    let url = url();
    for at in 1..url.len() {
        let mut changed = url.clone();
        changed.replace_range(at..=at, if &url[at..=at] == "1" { "2" } else { "1" });
        assert!(refusal(head(&format!("GET {changed}"), &[HOST]), NOW).is_some(), "{changed}");
    }
}

proptest! {
    #[test]
    fn no_changed_header_is_accepted_or_causes_a_panic(which in 0..5usize, at: usize, new in "[!-~é]{1,3}") {
        let mut request = get();
        let name = request.headers.keys().nth(which).unwrap().clone();
        let mut value = request.header(name.as_str()).unwrap().to_owned();
        let at = at % value.len();
        // Commas and spaces only separate fields.
        prop_assume!(value[at..=at] != new && !new.contains(','));
        value.replace_range(at..=at, &new);
        request.headers.insert(name, value.into_bytes().try_into().unwrap());
        // The ID only chooses the secret.
        let has_other_id = Signature::take(&mut request.clone(), NOW).is_ok_and(|claim| claim.key_id() != ID);
        prop_assert!(has_other_id || refusal(request, NOW).is_some());
    }
}
