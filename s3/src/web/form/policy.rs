//! The policy of a form: the signed document that says until when the form is valid, what its fields may be,
//! and how large its file may be.

use super::Fields;
use crate::http::error::{Error, Kind, Result, quoted};
use crate::http::request::parse_u64;
use chrono::DateTime;
use data_encoding::BASE64;
use serde_json::Value;
use std::ops::RangeInclusive;

/// The fields that cannot have a condition, because they are made from the policy.
const SIGNATURE_FIELDS: [&str; 4] = ["policy", "x-amz-signature", "awsaccesskeyid", "signature"];

/// A policy's condition on one field: an exact value or a prefix.
struct Condition {
    /// The field's name in lower case.
    field: String,
    expected: String,
    is_prefix: bool,
}

impl Condition {
    fn new(field: &str, text: &Value, is_prefix: bool) -> Result<Condition> {
        let text = scalar_text(text)
            .ok_or_else(|| invalid_policy(format!("the value for {} is no text", quoted(field))))?;
        Ok(Condition { field: field.to_ascii_lowercase(), expected: text, is_prefix })
    }

    fn allows(&self, value: &str) -> bool {
        match self.is_prefix {
            // Check every type in a list, since browsers use the last one.
            true if self.field == "content-type" => {
                value.split(',').all(|kind| kind.trim().starts_with(&self.expected))
            }
            true => value.starts_with(&self.expected),
            false => value == self.expected,
        }
    }
}

pub struct Policy {
    /// When the form expires, in seconds since 1970.
    expiration: i64,
    conditions: Vec<Condition>,
    /// The lengths that the file may have, in bytes.
    pub length_range: RangeInclusive<u64>,
}

impl Policy {
    /// Reads the field `policy`, which is JSON in Base64.
    pub fn parse(field: &str) -> Result<Policy> {
        let base64: String = field.split_ascii_whitespace().collect();
        let json = BASE64.decode(base64.as_bytes()).map_err(|_| invalid_policy("it is not Base64"))?;
        let document: Value =
            serde_json::from_slice(&json).map_err(|error| invalid_policy(error.to_string()))?;
        let expiration =
            document["expiration"].as_str().and_then(|time| DateTime::parse_from_rfc3339(time).ok());
        let expiration = expiration
            .ok_or_else(|| invalid_policy("it needs an `expiration` such as 2026-01-31T23:59:59Z"))?;
        let mut policy =
            Policy { expiration: expiration.timestamp(), conditions: vec![], length_range: 0..=u64::MAX };
        for condition in
            document["conditions"].as_array().ok_or_else(|| invalid_policy("it needs a list `conditions`"))?
        {
            policy.add(condition)?;
        }
        Ok(policy)
    }

    fn add(&mut self, condition: &Value) -> Result<()> {
        let unknown =
            || invalid_policy(format!("the condition {} has no known form", quoted(&condition.to_string())));
        if let Some(pairs) = condition.as_object().filter(|pairs| !pairs.is_empty()) {
            for (field, text) in pairs {
                self.conditions.push(Condition::new(field, text, false)?);
            }
            return Ok(());
        }
        let Some([Value::String(operator), first, second]) = condition.as_array().map(Vec::as_slice) else {
            return Err(unknown());
        };
        let field = || first.as_str().and_then(|name| name.strip_prefix('$')).ok_or_else(unknown);
        let length = |value| scalar_text(value).as_deref().and_then(parse_u64).ok_or_else(unknown);
        match operator.to_ascii_lowercase().as_str() {
            "eq" => self.conditions.push(Condition::new(field()?, second, false)?),
            "starts-with" => self.conditions.push(Condition::new(field()?, second, true)?),
            "content-length-range" => {
                self.length_range = length(first)?.max(*self.length_range.start())
                    ..=length(second)?.min(*self.length_range.end());
            }
            _ => return Err(unknown()),
        }
        Ok(())
    }

    /// Checks the expiry and the fields. `now` is in seconds since 1970.
    pub fn check(&self, fields: &Fields, bucket: &str, now: u64) -> Result<()> {
        let denied = |message: String| Err(Kind::AccessDenied.because(message));
        if u64::try_from(self.expiration).unwrap_or(0) < now {
            return denied("the form has expired; ask for a new one".into());
        }
        // The bucket is that of the URL, whatever a field says.
        let value = |field: &str| if field == "bucket" { bucket } else { fields.get(field).unwrap_or("") };
        if let Some(broken) = self.conditions.iter().find(|rule| !rule.allows(value(&rule.field))) {
            let field = quoted(&broken.field);
            let text = quoted(&broken.expected);
            let verb = if broken.is_prefix { "begin with" } else { "be" };
            return denied(format!("the form breaks its policy: {field} must {verb} {text}"));
        }
        let sent = fields.0.keys().map(String::as_str);
        let needed = sent.filter(|name| !SIGNATURE_FIELDS.contains(name) && !name.starts_with("x-ignore-"));
        match needed.chain(["bucket"]).find(|name| self.conditions.iter().all(|rule| rule.field != *name)) {
            Some(name) => {
                denied(format!("the form breaks its policy, which has no condition for {}", quoted(name)))
            }
            None => Ok(()),
        }
    }
}

fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

fn invalid_policy(why: impl AsRef<str>) -> Error {
    Kind::InvalidPolicyDocument.because(format!("the policy of the form cannot be used: {}", why.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edit::edit;
    use proptest::prelude::*;

    const POLICY: &str = r#"{"expiration": "1970-01-01T00:01:00.000Z", "conditions": [{"bucket": "b"},
        ["starts-with", "$key", "up/"], ["Starts-With", "$Content-Type", "image/"], ["eq", "$acl", "private"],
        ["content-length-range", 1, "20"], ["content-length-range", 0, 10]]}"#;

    fn parse(json: &[u8]) -> Result<Policy> {
        Policy::parse(&BASE64.encode(json))
    }

    fn fields(changed: &[(&str, &str)]) -> Fields {
        let usual = [("key", "up/a"), ("content-type", "image/png"), ("acl", "private"), ("policy", "")];
        Fields(usual.iter().chain(changed).map(|(name, value)| ((*name).into(), (*value).into())).collect())
    }

    #[test]
    fn each_field_needs_a_condition_and_each_condition_must_hold() {
        let policy = parse(POLICY.as_bytes()).unwrap();
        assert_eq!(policy.length_range, 1..=10);
        assert_eq!(policy.check(&fields(&[("x-ignore-a", "1")]), "b", 60), Ok(()));
        assert!(policy.check(&fields(&[]), "b", 61).is_err());
        assert!(policy.check(&fields(&[("bucket", "b")]), "other", 0).is_err());
        for field in
            [("key", "a"), ("acl", ""), ("content-type", "image/png,text/html"), ("x-amz-meta-a", "")]
        {
            assert_eq!(policy.check(&fields(&[field]), "b", 0).unwrap_err().kind, Kind::AccessDenied);
        }
        let for_any_bucket = parse(POLICY.replace(r#"{"bucket": "b"},"#, "").as_bytes()).unwrap();
        assert!(for_any_bucket.check(&fields(&[]), "b", 0).is_err());
    }

    #[test]
    fn a_condition_that_is_not_understood_refuses_the_policy() {
        let deep = "[".repeat(20_000);
        let ranges = [r#"["content-length-range", -1, 5]"#, r#"["content-length-range", 5]"#];
        for wrong in ["{}", "[]", r#"["in", "$a", "b"]"#, r#"["eq", "a", "b"]"#, r#"{"a": []}"#, &deep]
            .iter()
            .chain(&ranges)
        {
            let json = POLICY.replace(r#"{"bucket": "b"}"#, wrong);
            assert_eq!(parse(json.as_bytes()).err().unwrap().kind, Kind::InvalidPolicyDocument);
        }
    }

    proptest! {
        #[test]
        fn no_damage_to_a_policy_allows_another_bucket_or_field(
            edit in edit(&["\"", "[", "]", "{", "}", ",", ":", "$", "\\", "-", "1e999", "null", "é", "[],"]),
        ) {
            if let Ok(policy) = parse(&edit.of_bytes(POLICY.as_bytes())) {
                prop_assert!(policy.check(&fields(&[]), "other", 0).is_err());
                prop_assert!(policy.check(&fields(&[("expires", "0")]), "b", 0).is_err());
            }
        }
    }
}
