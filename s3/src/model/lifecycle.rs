//! Converts lifecycle rules to and from XML. Nothing in a rule is ignored: a condition that was overlooked
//! would delete more than its author meant.

use crate::http::error::{Error, Kind, Result, not_implemented, quoted};
use crate::http::xml::{self, Xml, malformed};
use crate::model::metadata::Tags;
use chrono::{DateTime, SecondsFormat};
use common::wire::encoded_len;
use common::wire::objects::KEY_BYTES_MAX;
use common::wire::objects::lifecycle::{
    Expiration, LIFECYCLE_BYTES_MAX, LIFECYCLE_RULES_MAX, LifecycleRule, ObjectFilter, SECONDS_PER_DAY,
};
use std::collections::BTreeSet;
use std::mem::take;

const ROOT: &str = "LifecycleConfiguration";
const ID_CHARS_MAX: usize = 255;
/// A rule with ten tags has 42 elements.
const ELEMENTS_MAX: usize = 50 * LIFECYCLE_RULES_MAX;
const UNSUPPORTED_ACTIONS: [(&str, &str); 3] = [
    ("Transition", "`cairn admin policy` moves cold data to other disks"),
    ("NoncurrentVersionTransition", "objects have no versions"),
    ("NoncurrentVersionExpiration", "objects have no versions"),
];

fn invalid(message: impl Into<String>) -> Error {
    Kind::InvalidArgument.because(message)
}

pub fn parse(body: &[u8]) -> Result<Vec<LifecycleRule>> {
    let mut rules = vec![];
    let mut ids = BTreeSet::new();
    let mut reader = RuleReader::default();
    for (path, text) in xml::parse_elements_strictly(body, ROOT, ELEMENTS_MAX)? {
        let in_rule =
            |error: Error| error.kind.because(format!("rule {}: {}", rules.len() + 1, error.message));
        if let Some(inner) = path.strip_prefix("Rule/") {
            reader.add(inner, text).map_err(in_rule)?;
        } else if path == "Rule" {
            if !text.trim().is_empty() {
                return Err(in_rule(malformed(format!("it ends with the text {}", quoted(text.trim())))));
            }
            let rule = take(&mut reader).finish().map_err(in_rule)?;
            if !ids.insert(rule.id.clone()) {
                return Err(invalid(format!("two rules have the ID {}", quoted(&rule.id))));
            }
            rules.push(rule);
        } else {
            return Err(malformed(format!("it has an unknown element {path}")));
        }
    }
    if rules.is_empty() {
        return Err(malformed("it has no Rule; DeleteBucketLifecycle removes all rules"));
    }
    if rules.len() > LIFECYCLE_RULES_MAX || encoded_len(&rules) > LIFECYCLE_BYTES_MAX {
        return Err(invalid(
            "a bucket can have 1000 rules, which take 48 KiB in all; use fewer or shorter ones",
        ));
    }
    Ok(rules)
}

/// Collects the elements of one rule, in the order in which they end.
#[derive(Default)]
struct RuleReader {
    rule: LifecycleRule,
    /// The paths of the elements that may not come again.
    seen: BTreeSet<String>,
    tag_key: Option<String>,
    tag_value: Option<String>,
}

impl RuleReader {
    fn add(&mut self, path: &str, text: String) -> Result<()> {
        let action = path.split('/').next();
        if let Some((name, hint)) = UNSUPPORTED_ACTIONS.iter().find(|(name, _)| Some(*name) == action) {
            return Err(not_implemented(&format!("the lifecycle action {name}; {hint}")));
        }
        // All conditions must hold, whether they stand in an `And` or not.
        let path = path.replacen("Filter/And/", "Filter/", 1);
        if !path.starts_with("Filter/Tag") && !self.seen.insert(path.clone()) {
            return Err(malformed(format!("the element {path} is repeated")));
        }
        let rule = &mut self.rule;
        match (path.as_str(), text.trim()) {
            ("ID", _) => rule.id = text,
            ("Status", status @ ("Enabled" | "Disabled")) => rule.is_enabled = status == "Enabled",
            ("Prefix" | "Filter/Prefix", _) => rule.filter.prefix = Some(text),
            ("Filter/ObjectSizeGreaterThan", size) => rule.filter.longer_than = Some(parse_size(size)?),
            ("Filter/ObjectSizeLessThan", size) => rule.filter.shorter_than = Some(parse_size(size)?),
            ("Filter/Tag/Key", _) if self.tag_key.is_none() => self.tag_key = Some(text),
            ("Filter/Tag/Value", _) if self.tag_value.is_none() => self.tag_value = Some(text),
            ("Filter/Tag", "") => {
                let tag = self.tag_key.take().zip(self.tag_value.take());
                rule.filter.tags.push(tag.ok_or_else(|| malformed("a Tag needs a Key and a Value"))?);
            }
            ("Expiration/Days", days) => self.set_expiration(Expiration::AfterDays(parse_days(days)?))?,
            ("Expiration/Date", date) => self.set_expiration(Expiration::From(parse_date(date)?))?,
            ("Expiration/ExpiredObjectDeleteMarker", flag @ ("true" | "false")) => {
                self.set_expiration(Expiration::DeleteMarkers(flag == "true"))?
            }
            ("AbortIncompleteMultipartUpload/DaysAfterInitiation", days) => {
                rule.upload_days = Some(parse_days(days)?)
            }
            ("Filter" | "Filter/And" | "Expiration" | "AbortIncompleteMultipartUpload", "") => {}
            (_, text) => return Err(malformed(format!("a rule cannot have {path} with {}", quoted(text)))),
        }
        Ok(())
    }

    fn set_expiration(&mut self, new: Expiration) -> Result<()> {
        match (self.rule.expiration, new) {
            // Some clients always send this default.
            (None | Some(Expiration::DeleteMarkers(false)), _) => self.rule.expiration = Some(new),
            (_, Expiration::DeleteMarkers(false)) => {}
            _ => {
                return Err(malformed(
                    "an Expiration has only one of Days, Date and ExpiredObjectDeleteMarker",
                ));
            }
        }
        Ok(())
    }

    fn finish(self) -> Result<LifecycleRule> {
        let RuleReader { mut rule, seen, .. } = self;
        rule.has_bare_prefix = seen.contains("Prefix");
        if !seen.contains("Status") || rule.has_bare_prefix == seen.contains("Filter") {
            return Err(malformed(
                "a rule needs a Status, and either a Prefix or a Filter, which may be empty",
            ));
        }
        let ObjectFilter { prefix, tags, longer_than, shorter_than } = &rule.filter;
        if rule.id.chars().count() > ID_CHARS_MAX
            || prefix.as_ref().is_some_and(|text| text.len() > KEY_BYTES_MAX)
        {
            return Err(invalid("an ID can have 255 characters, and a Prefix 1024 bytes"));
        }
        // Clients could not parse the answer that returns such a rule.
        if prefix.iter().chain([&rule.id]).any(|text| text.contains(char::is_control)) {
            return Err(invalid("an ID or a Prefix cannot contain control characters"));
        }
        let mut valid_tags = Tags::default();
        tags.iter().try_for_each(|(key, value)| valid_tags.add(key.clone(), value.clone()))?;
        if longer_than.zip(*shorter_than).is_some_and(|(lower, upper)| lower >= upper) {
            return Err(invalid("ObjectSizeGreaterThan must be less than ObjectSizeLessThan"));
        }
        if rule.expiration.is_none() && rule.upload_days.is_none() {
            return Err(
                Kind::InvalidRequest.because("it needs an Expiration or AbortIncompleteMultipartUpload")
            );
        }
        if rule.upload_days.is_some() && (!tags.is_empty() || longer_than.or(*shorter_than).is_some()) {
            let message =
                "AbortIncompleteMultipartUpload can only filter by a prefix; give it a rule of its own";
            return Err(Kind::InvalidRequest.because(message));
        }
        if rule.id.is_empty() {
            rule.id = format!("{:016x}", rand::random::<u64>());
        }
        Ok(rule)
    }
}

fn parse_size(text: &str) -> Result<u64> {
    text.parse().map_err(|_| invalid(format!("the size {} is no number of bytes", quoted(text))))
}

fn parse_days(text: &str) -> Result<u32> {
    let days = text.parse::<i32>().ok().filter(|days| *days > 0).map(i32::unsigned_abs);
    days.ok_or_else(|| invalid(format!("the days must be a positive whole number, not {}", quoted(text))))
}

fn parse_date(text: &str) -> Result<i64> {
    let time = DateTime::parse_from_rfc3339(text).ok().filter(|time| time.timestamp_subsec_nanos() == 0);
    // A time before 1971 is the default value of some client, and would delete everything.
    let is_valid = |second: &i64| second % SECONDS_PER_DAY == 0 && *second >= 365 * SECONDS_PER_DAY;
    time.map(|time| time.timestamp()).filter(is_valid).ok_or_else(|| {
        invalid(format!(
            "the Date {} must be a midnight in UTC after 1970, like 2030-01-31T00:00:00Z",
            quoted(text)
        ))
    })
}

pub fn to_xml(rules: &[LifecycleRule]) -> Xml {
    let mut xml = Xml::new(ROOT);
    for rule in rules {
        xml.element("Rule", |xml| write_rule(xml, rule));
    }
    xml
}

fn write_rule(xml: &mut Xml, rule: &LifecycleRule) {
    let ObjectFilter { prefix, tags, longer_than, shorter_than } = &rule.filter;
    let conditions = |xml: &mut Xml| {
        xml.optional("Prefix", prefix.as_ref());
        for (key, value) in tags {
            xml.element("Tag", |xml| _ = xml.text("Key", key).text("Value", value));
        }
        xml.optional("ObjectSizeGreaterThan", *longer_than).optional("ObjectSizeLessThan", *shorter_than);
    };
    xml.text("ID", &rule.id);
    match prefix.iter().len() + tags.len() + longer_than.iter().chain(shorter_than).count() {
        _ if rule.has_bare_prefix => xml.optional("Prefix", prefix.as_ref()),
        0 | 1 => xml.element("Filter", conditions),
        _ => xml.element("Filter", |xml| _ = xml.element("And", conditions)),
    };
    xml.text("Status", if rule.is_enabled { "Enabled" } else { "Disabled" });
    if let Some(expiration) = rule.expiration {
        xml.element("Expiration", |xml| {
            match expiration {
                Expiration::AfterDays(days) => xml.text("Days", days),
                Expiration::From(second) => {
                    let date = DateTime::from_timestamp(second, 0);
                    xml.optional("Date", date.map(|date| date.to_rfc3339_opts(SecondsFormat::Millis, true)))
                }
                Expiration::DeleteMarkers(flag) => xml.text("ExpiredObjectDeleteMarker", flag),
            };
        });
    }
    if let Some(days) = rule.upload_days {
        xml.element("AbortIncompleteMultipartUpload", |xml| _ = xml.text("DaysAfterInitiation", days));
    }
}
