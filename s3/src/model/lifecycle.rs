//! Converts lifecycle rules to and from XML. Nothing in a rule is ignored: a condition that was overlooked
//! would delete more than its author meant.

use crate::http::error::{Error, Kind, Result, not_implemented, quoted};
use crate::http::xml::{self, Xml, malformed};
use crate::model::metadata::Tags;
use chrono::{DateTime, SecondsFormat};
use common::wire::encoded_len;
use common::wire::objects::KEY_BYTES_MAX;
use common::wire::objects::lifecycle::{
    Expiration, LIFECYCLE_BYTES_MAX, LIFECYCLE_RULES_MAX, LifecycleRule, ObjectFilter, RuleForm,
    SECONDS_PER_DAY,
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

/// Returns the rules, and their forms up to the last unusual one.
pub fn parse(body: &[u8]) -> Result<(Vec<LifecycleRule>, Vec<RuleForm>)> {
    let mut rules = vec![];
    let mut forms = vec![];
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
            let (rule, form) = take(&mut reader).finish().map_err(in_rule)?;
            if !ids.insert(rule.id.clone()) {
                return Err(invalid(format!("two rules have the ID {}", quoted(&rule.id))));
            }
            if form != RuleForm::default() {
                forms.resize(rules.len(), RuleForm::default());
                forms.push(form);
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
    Ok((rules, forms))
}

/// Collects the elements of one rule, in the order in which they end.
#[derive(Default)]
struct RuleReader {
    rule: LifecycleRule,
    form: RuleForm,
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
                let key = self.tag_key.take().ok_or_else(|| malformed("a Tag needs a Key"))?;
                if self.tag_value.is_none() {
                    self.form.tags_without_value |= tag_bit(rule.filter.tags.len());
                }
                // As in S3, a missing value selects only the objects whose tag is empty.
                rule.filter.tags.push((key, self.tag_value.take().unwrap_or_default()));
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

    fn finish(self) -> Result<(LifecycleRule, RuleForm)> {
        let RuleReader { mut rule, mut form, seen, .. } = self;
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

        let has_and = seen.contains("Filter/And");
        form.has_and = (has_and != has_several_conditions(&rule.filter)).then_some(has_and);
        form.keeps_markers = seen.contains("Expiration/ExpiredObjectDeleteMarker")
            && !matches!(rule.expiration, Some(Expiration::DeleteMarkers(_)));
        form.has_empty_expiration = seen.contains("Expiration") && rule.expiration.is_none();
        Ok((rule, form))
    }
}

/// The bit of a tag in `RuleForm::tags_without_value`. No valid rule has more tags than there are bits.
fn tag_bit(index: usize) -> u16 {
    if index < u16::BITS as usize { 1 << index } else { 0 }
}

fn has_several_conditions(filter: &ObjectFilter) -> bool {
    let ObjectFilter { prefix, tags, longer_than, shorter_than } = filter;
    prefix.iter().len() + tags.len() + longer_than.iter().chain(shorter_than).count() > 1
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

pub fn to_xml(rules: &[LifecycleRule], forms: &[RuleForm]) -> Xml {
    let mut xml = Xml::new(ROOT);
    for (index, rule) in rules.iter().enumerate() {
        xml.element("Rule", |xml| write_rule(xml, rule, forms.get(index).copied().unwrap_or_default()));
    }
    xml
}

fn write_rule(xml: &mut Xml, rule: &LifecycleRule, form: RuleForm) {
    let ObjectFilter { prefix, tags, longer_than, shorter_than } = &rule.filter;
    let conditions = |xml: &mut Xml| {
        xml.optional("Prefix", prefix.as_ref());
        for (index, (key, value)) in tags.iter().enumerate() {
            let is_left_out = value.is_empty() && form.tags_without_value & tag_bit(index) != 0;
            let value = (!is_left_out).then_some(value);
            xml.element("Tag", |xml| _ = xml.text("Key", key).optional("Value", value));
        }
        xml.optional("ObjectSizeGreaterThan", *longer_than).optional("ObjectSizeLessThan", *shorter_than);
    };
    xml.text("ID", &rule.id);
    if rule.has_bare_prefix {
        xml.optional("Prefix", prefix.as_ref());
    } else if form.has_and.unwrap_or_else(|| has_several_conditions(&rule.filter)) {
        xml.element("Filter", |xml| _ = xml.element("And", conditions));
    } else {
        xml.element("Filter", conditions);
    }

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
            xml.optional("ExpiredObjectDeleteMarker", form.keeps_markers.then_some(false));
        });
    } else if form.has_empty_expiration {
        xml.text("Expiration", "");
    }
    if let Some(days) = rule.upload_days {
        xml.element("AbortIncompleteMultipartUpload", |xml| _ = xml.text("DaysAfterInitiation", days));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_rule_is_written_as_it_was_read() {
        let conditions = [
            "<Prefix></Prefix>",
            "<Tag><Key>z</Key><Value></Value></Tag>",
            "<Tag><Key>a</Key></Tag>",
            "<ObjectSizeGreaterThan>0</ObjectSizeGreaterThan>",
            "<ObjectSizeLessThan>9</ObjectSizeLessThan>",
        ];
        let marker = "<ExpiredObjectDeleteMarker>false</ExpiredObjectDeleteMarker>";
        let both = format!("<Days>1</Days>{marker}");
        let mut all = String::new();
        let mut add = |filter: &str, actions: &str| {
            let id = all.len();
            all += &format!("<Rule><ID>{id}</ID>{filter}<Status>Enabled</Status>{actions}</Rule>");
        };
        for chosen in 0..32_u16 {
            let inner: String =
                (0..5_usize).filter(|at| chosen & tag_bit(*at) != 0).map(|at| conditions[at]).collect();
            for when in ["<Days>1</Days>", "<Date>2030-01-31T00:00:00.000Z</Date>", marker, both.as_str()] {
                let actions = format!("<Expiration>{when}</Expiration>");
                add(&format!("<Filter>{inner}</Filter>"), &actions);
                add(&format!("<Filter><And>{inner}</And></Filter>"), &actions);
            }
        }
        let uploads = "<Expiration></Expiration><AbortIncompleteMultipartUpload>\
            <DaysAfterInitiation>2</DaysAfterInitiation></AbortIncompleteMultipartUpload>";
        add("<Prefix>a</Prefix>", uploads);

        let document = Xml::new(ROOT).finish().replace("><", &format!(">{all}<"));
        let (rules, forms) = parse(document.as_bytes()).unwrap();
        assert_eq!(to_xml(&rules, &forms).finish(), document);
    }
}
