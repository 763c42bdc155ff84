//! Signs random URLs as a client does, without the code that checks them.

use super::tests::{ID, NOW, SECRET, sha256, sign};
use super::{PayloadAuth, Signature};
use crate::edit::{Edit, edit, text};
use crate::http::request::{Head, Target};
use crate::http::time;
use data_encoding::{BASE64, HEXLOWER};
use proptest::collection::btree_map;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use ring::hmac;
use std::collections::{BTreeMap, BTreeSet};

const WEEK: u64 = 604_800;
const SKEW: u64 = 900;
const IN_TEXT: &[&str] = &["a", "Z", "1", "/", " ", "+", "%", "%41", "&", "=", "?", "~", "é", "\n"];
const IN_URL: &[&str] = &[
    "0",
    "9",
    "a",
    "A",
    "/",
    "+",
    "-",
    ";",
    "%",
    "&",
    "=",
    "?",
    "#",
    "%26",
    "%3D",
    "%2f",
    "%0A",
    "%ff",
    "&acl",
    "&versionId=1",
    "&content-type=a",
    "&X-Amz-Expires=9",
    "&X-Amz-Content-Sha256=UNSIGNED-PAYLOAD",
];
const IN_FIELD: &[&str] =
    &["0", "9", "a", "H", "/", "+", "-", " ", ";", ";host", "é", "99999999999999999999"];
const V2_PARAMS: &[&str] = &["partNumber", "response-content-type", "uploadId", "versionId"];
const V4_FIELDS: &[&str] = &["Algorithm", "Credential", "Date", "Expires", "SignedHeaders"];

type Pairs = BTreeMap<String, String>;

#[derive(Clone, Debug)]
struct Request {
    method: &'static str,
    key: String,
    query: Pairs,
    headers: Pairs,
}

fn request(name: impl Strategy<Value = String>) -> impl Strategy<Value = Request> {
    let method = select(&["GET", "PUT"][..]);
    let query = btree_map(name, text(IN_TEXT, 3), 0..4);
    (method, text(IN_TEXT, 4), query).prop_map(|(method, key, query)| {
        let headers = [("content-type", "text/plain; a=b"), ("host", "s3.test")];
        Request {
            method,
            key,
            query,
            headers: headers.map(|(name, value)| (name.into(), value.into())).into(),
        }
    })
}

fn v2_request() -> impl Strategy<Value = Request> {
    request(select(V2_PARAMS).prop_map(String::from))
}

fn v4_request() -> impl Strategy<Value = Request> {
    request(text(IN_TEXT, 2))
}

/// Seconds, mostly next to a limit.
fn seconds() -> impl Strategy<Value = u64> {
    let near =
        (select(&[1, SKEW, WEEK, WEEK + SKEW][..]), 0..3u64).prop_map(|(limit, more)| limit + more - 1);
    prop_oneof![3 => near, 1 => 0..2 * WEEK]
}

fn encoded(text: &str) -> String {
    let byte = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(byte).collect()
}

fn joined(pairs: &Pairs, form: fn(&str) -> String) -> String {
    let sorted: Pairs = pairs.iter().map(|(name, value)| (form(name), form(value))).collect();
    sorted.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&")
}

impl Request {
    fn path(&self) -> String {
        format!("/b/{}", encoded(&self.key).replace("%2F", "/"))
    }

    fn v2_url(&self, expires: &str) -> String {
        let path = self.path();
        let mark = if self.query.is_empty() { "" } else { "?" };
        let resource = format!("{path}{mark}{}", joined(&self.query, str::to_owned));
        let text = format!("{}\n\n{}\n{expires}\n{resource}", self.method, self.headers["content-type"]);
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, SECRET), text.as_bytes());
        let query = joined(&self.query, encoded);
        let signature = encoded(&BASE64.encode(tag.as_ref()));
        format!("{path}?{query}&AWSAccessKeyId={ID}&Expires={}&Signature={signature}", encoded(expires))
    }

    /// Adds the parameters of version 4, for a URL that is signed at `NOW`.
    fn lasting(mut self, seconds: u64) -> Request {
        let names = self.headers.keys().cloned().collect::<Vec<_>>().join(";");
        let credential = format!("{ID}/20130524/any/s3/aws4_request");
        let values = ["AWS4-HMAC-SHA256", &credential, "20130524T000000Z", &seconds.to_string(), &names];
        self.query.extend(V4_FIELDS.iter().map(|name| format!("X-Amz-{name}")).zip(values.map(String::from)));
        self
    }

    fn field(&self, name: &str) -> &str {
        &self.query[&format!("X-Amz-{name}")]
    }

    fn v4_url(&self) -> String {
        let path = self.path();
        let query = joined(&self.query, encoded);
        let names = self.field("SignedHeaders");
        let line = |name: &str| format!("{name}:{}\n", self.headers.get(name).map_or("", String::as_str));
        let lines: String = names.split(';').map(line).collect();
        let digest = self.query.get("X-Amz-Content-Sha256").or(self.headers.get("x-amz-content-sha256"));
        let payload = digest.map_or("UNSIGNED-PAYLOAD", String::as_str);
        let digest = sha256(format!("{}\n{path}\n{query}\n{lines}\n{names}\n{payload}", self.method));
        let scope = self.field("Credential").split_once('/').unwrap_or_default().1;
        let signature = sign(scope, &format!("AWS4-HMAC-SHA256\n{}\n{scope}\n{digest}", self.field("Date")));
        format!("{path}?{query}&X-Amz-Signature={signature}")
    }

    /// What the gateway takes this request for if it is sent to `url`, unless it refuses it.
    fn accepted(&self, url: &str, now: u64) -> Option<Meaning> {
        let headers =
            self.headers.iter().map(|(name, value)| Some((name.parse().ok()?, value.parse().ok()?)));
        let headers = headers.collect::<Option<_>>()?;
        let mut head = Head::parse(self.method.parse().unwrap(), &url.parse().ok()?, headers).ok()?;
        let target = Target::of(&head, None).ok()?;
        let mut query = head.query.clone();
        let claim = Signature::take(&mut head, now).ok().filter(|claim| claim.key_id() == ID)?;
        let digest = match claim.verify(&head, &target, SECRET).ok()? {
            PayloadAuth::Digest(digest) => Some(digest),
            PayloadAuth::Unsigned => None,
            PayloadAuth::Chunks { .. } => panic!("no chunks were announced"),
        };
        // Version 2 drops this parameter.
        query.retain(|name, _| name != "content-type" || head.query.contains_key(name));
        let content_type = self.headers["content-type"].split_whitespace().map(String::from).collect();
        Some(Meaning { target, query, content_type, digest })
    }

    /// Asserts that a change of the URL or of a header is refused, unless it only spells the same request
    /// in another way.
    fn check_changed(mut self, url: &str, digest: Option<[u8; 32]>, edit: &Edit, is_of_header: bool) {
        let signed = self.accepted(url, NOW).expect("it is signed");
        assert_eq!(signed.digest, digest);
        let mut url = url.to_owned();
        let changed = if is_of_header { self.headers.get_mut("content-type").unwrap() } else { &mut url };
        *changed = edit.of(changed);
        if let Some(meaning) = self.accepted(&url, NOW) {
            assert_eq!(meaning, signed, "{url}");
        }
    }
}

#[derive(Debug, PartialEq)]
struct Meaning {
    target: Target,
    query: Pairs,
    content_type: Vec<String>,
    digest: Option<[u8; 32]>,
}

fn decimal(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Whether the parameters of version 4 are well-formed and in time.
fn is_valid(request: &Request, now: u64) -> Option<bool> {
    let stamp = request.field("Date");
    let lasts = decimal(request.field("Expires"))?;
    let signed_at = time::parse_amz_date(stamp)?;
    let scope = request.field("Credential").strip_prefix(&format!("{ID}/{}/", stamp.get(..8)?))?;
    let names: Vec<&str> = request.field("SignedHeaders").split(';').collect();
    let is_named_well = names.contains(&"host")
        && BTreeSet::from_iter(&names).len() == names.len()
        && !names.concat().contains(char::is_uppercase);
    let is_in_time = lasts <= WEEK && signed_at <= now + SKEW && now <= signed_at + lasts;
    let has_one_region = !scope.strip_suffix("/s3/aws4_request")?.contains('/');
    Some(request.field("Algorithm") == "AWS4-HMAC-SHA256" && is_named_well && is_in_time && has_one_region)
}

proptest! {
    #[test]
    fn a_url_of_version_2_is_accepted_if_it_ends_within_a_week(
        request in v2_request(),
        left in seconds(),
        is_over in prop::bool::weighted(0.2),
        flaw in option::weighted(0.3, edit(IN_FIELD)),
    ) {
        let expires = if is_over { NOW - left } else { NOW + left }.to_string();
        let expires = flaw.map_or(expires.clone(), |flaw| flaw.of(&expires));
        let is_valid = decimal(&expires).is_some_and(|end| (NOW..=NOW + WEEK + SKEW).contains(&end));
        let key = request.accepted(&request.v2_url(&expires), NOW).map(|meaning| meaning.target.key);
        prop_assert_eq!(key, is_valid.then_some(request.key));
    }

    #[test]
    fn a_url_of_version_4_is_accepted_if_it_is_well_formed_and_in_time(
        request in v4_request(),
        lasts in seconds(),
        age in seconds(),
        is_early in prop::bool::weighted(0.2),
        flaw in option::of((select(V4_FIELDS), edit(IN_FIELD))),
    ) {
        let mut request = request.lasting(lasts);
        let now = if is_early { NOW - age } else { NOW + age };
        if let Some((name, flaw)) = flaw {
            request.query.insert(format!("X-Amz-{name}"), flaw.of(request.field(name)));
        }
        let key = request.accepted(&request.v4_url(), now).map(|meaning| meaning.target.key);
        prop_assert_eq!(key, (is_valid(&request, now) == Some(true)).then_some(request.key));
    }

    #[test]
    fn no_changed_url_of_version_2_is_accepted(
        request in v2_request(),
        edit in edit(IN_URL),
        is_of_header in prop::bool::weighted(0.1),
    ) {
        let url = request.v2_url(&(NOW + 60).to_string());
        request.check_changed(&url, None, &edit, is_of_header);
    }

    #[test]
    fn no_changed_url_of_version_4_is_accepted(
        mut request in v4_request(),
        digest in option::of((any::<u8>(), any::<bool>())),
        edit in edit(IN_URL),
        is_of_header in prop::bool::weighted(0.1),
    ) {
        if let Some((byte, is_in_url)) = digest {
            let (pairs, name) = if is_in_url {
                (&mut request.query, "X-Amz-Content-Sha256")
            } else {
                (&mut request.headers, "x-amz-content-sha256")
            };
            pairs.insert(name.into(), HEXLOWER.encode(&[byte; 32]));
        }
        let request = request.lasting(60);
        let url = request.v4_url();
        request.check_changed(&url, digest.map(|(byte, _)| [byte; 32]), &edit, is_of_header);
    }
}

#[test]
fn parameters_of_version_2_cannot_be_hidden_in_the_value_of_another() {
    let query = [("partNumber", "1"), ("uploadId", "a&b=c")].map(|(name, value)| (name.into(), value.into()));
    let headers = [("content-type".into(), String::new())].into();
    let request = Request { method: "PUT", key: "k".into(), query: query.into(), headers };
    let url = request.v2_url(&NOW.to_string());
    assert!(request.accepted(&url, NOW).is_some());
    assert_eq!(request.accepted(&url.replace("&uploadId", "%26uploadId"), NOW), None);
}
