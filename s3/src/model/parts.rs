//! The parts of an upload. The name of a part's file says all that is needed to complete the upload, so one
//! listing is enough for that.

use crate::body::checksum::{Algorithm, Checksum, Hasher};
use crate::body::hashing::Digests;
use crate::http::error::{Kind, Result, quoted};
use crate::http::request::parse_u64;
use crate::http::xml::{Fields, ListDocument, malformed};
use client::objects::Listed;
use common::FileId;
use common::checksum::Md5;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use std::collections::BTreeMap;
use std::ops::Range;

pub const PARTS_MAX: u16 = 10_000;
/// Minimum size of each part but the last.
const PART_BYTES_MIN: u64 = 5 << 20;
/// Maximum length of the attribute `Xattr::PartSizes`.
const SIZES_XATTR_BYTES_MAX: usize = 1024;

pub fn part_number(text: Option<&str>) -> Result<u16> {
    let number = text.and_then(parse_u64).filter(|number| (1..=PARTS_MAX.into()).contains(number));
    let wrong = || Kind::InvalidArgument.because("the number of a part must be between 1 and 10000");
    number.map(|number| number as u16).ok_or_else(wrong)
}

/// The name of a part's file: `NUMBER-LENGTH-MD5-CRC`, plus the client's checksum if it uses another
/// algorithm. The name depends on the data, so a delayed request cannot overwrite a part with different data.
pub fn file_name(number: u16, length: u64, digests: &Digests) -> String {
    let mut name = format!("{number:05}-{length}-{}", HEXLOWER.encode(&digests.md5));
    for checksum in [&digests.crc].into_iter().chain(&digests.client_checksum) {
        name.extend(["-", checksum.algorithm.name(), ".", &HEXLOWER.encode(checksum.bytes())]);
    }
    name
}

#[derive(Clone, Debug)]
pub struct Part {
    pub number: u16,
    pub length: u64,
    pub digests: Digests,
    pub file: Listed,
}

impl Part {
    /// Parses a part's file name. `None` if the name is malformed, or does not match the file's length.
    pub fn of(file: &Listed) -> Option<Part> {
        let checksum = |text: &str| {
            let (algorithm, hex) = text.split_once('.')?;
            Checksum::new(Algorithm::from_name(algorithm).ok()?, HEXLOWER.decode(hex.as_bytes()).ok()?)
        };
        let mut fields = file.key.split('-');
        let part = part_number(fields.next()).ok()?;
        let length = parse_u64(fields.next()?)?;
        let md5 = parse_md5(fields.next()?)?;
        let crc = checksum(fields.next()?)?;
        let digests = Digests { md5, crc, client_checksum: fields.next().and_then(checksum) };
        let is_intact = file.info.version.length == length && file.key == file_name(part, length, &digests);
        is_intact.then(|| Part { number: part, length, digests, file: file.clone() })
    }
}

fn parse_md5(hex: &str) -> Option<[u8; 16]> {
    HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok()?.try_into().ok()
}

/// A part as the request to complete an upload names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedPart {
    number: u16,
    md5: [u8; 16],
    checksums: Vec<Checksum>,
}

impl RequestedPart {
    pub fn parse_list(body: &[u8]) -> Result<Vec<RequestedPart>> {
        let document = ListDocument::parse(body, "CompleteMultipartUpload", "Part", PARTS_MAX.into())?;
        let list = document.items.iter().map(RequestedPart::of).collect::<Result<Vec<_>>>()?;
        if !list.is_sorted_by(|a, b| a.number < b.number) {
            return Err(Kind::InvalidPartOrder.because("the numbers of the parts must ascend"));
        }
        Ok(list)
    }

    fn of(fields: &Fields) -> Result<RequestedPart> {
        let number = part_number(fields.get("PartNumber").map(str::trim))?;
        let etag = fields.get("ETag").ok_or_else(|| malformed("a part has no ETag"))?;
        let unknown =
            || Kind::InvalidPart.because(format!("part {number} cannot have the ETag {}", quoted(etag)));
        // Some clients escape the quotes twice.
        let md5 = parse_md5(etag.replace("&quot;", "").trim().trim_matches('"')).ok_or_else(unknown)?;
        let checksums = Algorithm::ALL.into_iter().filter_map(|algorithm| {
            let value = fields.get(&algorithm.xml_name()).map(str::trim).filter(|value| !value.is_empty())?;
            Some(Checksum::parse(algorithm, value))
        });
        Ok(RequestedPart { number, md5, checksums: checksums.collect::<Result<_>>()? })
    }

    /// Whether `part` has the requested MD5 and checksums. Algorithms that were not computed for `part` are
    /// skipped.
    fn matches(&self, part: &Part) -> bool {
        let agrees = |ours: &Checksum| part.digests.get(ours.algorithm).is_none_or(|stored| stored == ours);
        self.md5 == part.digests.md5 && self.checksums.iter().all(agrees)
    }
}

/// The MD5 in the ETag of the object that these parts make.
pub fn multipart_md5(list: &[RequestedPart]) -> [u8; 16] {
    let mut md5 = Md5::default();
    list.iter().for_each(|part| md5.add(&part.md5));
    md5.finish()
}

/// Splits an upload's files into the parts requested in `list`, and the unused files.
pub fn select_requested(list: &[RequestedPart], files: &[Listed]) -> Result<(Vec<Part>, Vec<FileId>)> {
    let mut found = BTreeMap::new();
    let mut unused = vec![];
    for file in files {
        let is_chosen = |part: &Part| {
            let at = list.binary_search_by_key(&part.number, |chosen| chosen.number);
            at.is_ok_and(|at| list[at].matches(part)) && !found.contains_key(&part.number)
        };
        match Part::of(file).filter(is_chosen) {
            Some(part) => drop(found.insert(part.number, part)),
            None => unused.push(file.info.version.file),
        }
    }
    if let Some(RequestedPart { number, .. }) = list.iter().find(|chosen| !found.contains_key(&chosen.number))
    {
        let message = format!("the upload has no part {number} with this ETag and checksum; send it again");
        return Err(Kind::InvalidPart.because(message));
    }
    let used: Vec<Part> = found.into_values().collect();
    if let Some(Part { number, length, .. }) =
        used.iter().rev().skip(1).find(|part| part.length < PART_BYTES_MIN)
    {
        let message = format!("part {number} has {length} bytes; each but the last needs 5 MiB");
        return Err(Kind::EntityTooSmall.because(message));
    }
    Ok((used, unused))
}

/// The part files for which a newer file with the same part number exists.
pub fn superseded(files: &[Listed]) -> Vec<Listed> {
    let mut parts: Vec<Part> = files.iter().filter_map(Part::of).collect();
    parts.sort_by_key(|part| (part.number, part.file.info.mtime_ns, part.file.info.version.file));
    parts
        .windows(2)
        .filter(|pair| pair[0].number == pair[1].number)
        .map(|pair| pair[0].file.clone())
        .collect()
}

/// The CRC of all data, if the parts have CRCs of one kind. It takes up to 0.1 ms a part.
pub fn whole_crc(parts: &[Part]) -> Option<Checksum> {
    let (first, rest) = parts.split_first()?;
    rest.iter()
        .try_fold(first.digests.crc.clone(), |crc, part| crc.combine_crc(&part.digests.crc, part.length))
}

/// The checksum of the parts' checksums, if all have one of this kind.
pub fn composite_checksum(parts: &[Part], algorithm: Algorithm) -> Option<Checksum> {
    let mut hasher = Hasher::new(algorithm);
    for part in parts {
        hasher.update(part.digests.get(algorithm)?.bytes());
    }
    Checksum::new(algorithm, hasher.finish())
}

/// The sizes of parts as `COUNTxBYTES,...`, for requests with `partNumber`. `None` if they vary too much.
pub fn encode_sizes(parts: &[Part]) -> Option<String> {
    let runs =
        parts.chunk_by(|a, b| a.length == b.length).map(|run| format!("{}x{}", run.len(), run[0].length));
    Some(runs.collect::<Vec<_>>().join(",")).filter(|sizes| sizes.len() <= SIZES_XATTR_BYTES_MAX)
}

/// Decodes the attribute `Xattr::PartSizes` into byte ranges. `None` if it is malformed, or does not add up
/// to `length`.
pub fn decode_ranges(sizes: &str, length: u64) -> Option<Vec<Range<u64>>> {
    let mut ranges = vec![];
    let mut end = 0u64;
    for run in sizes.split(',') {
        let (count, bytes) = run.split_once('x')?;
        let count = parse_u64(count)?;
        let bytes = parse_u64(bytes)?;
        if count > u64::from(PARTS_MAX) - ranges.len() as u64 {
            return None;
        }
        for _ in 0..count {
            let start = end;
            end = end.checked_add(bytes)?;
            ranges.push(start..end);
        }
    }
    (end == length).then_some(ranges)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::checksum::tests::checksum;
    use crate::edit::edit;
    use crate::model::conditions::tests::info;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::sample::select;

    /// The file of a part whose digests are made of `data`.
    fn file(number: u16, length: u64, data: u8) -> Listed {
        let crc = checksum(Algorithm::Crc32, &[data]);
        let sha = checksum(Algorithm::Sha256, &[data]);
        let mut info = info(0);
        info.version.file = FileId(data.into());
        info.version.length = length;
        let key = file_name(number, length, &Digests { md5: [data; 16], crc, client_checksum: Some(sha) });
        Listed { key, is_prefix: false, info }
    }

    fn list(parts: &[(u16, u8, &str)]) -> Result<Vec<RequestedPart>> {
        let part = |(number, data, more): &(u16, u8, &str)| {
            let md5 = HEXLOWER.encode(&[*data; 16]);
            let quote = ["", "\"", "&quot;", "&amp;quot;"][usize::from(*data) % 4];
            format!("<Part><ETag>{quote}{md5}{quote}</ETag><PartNumber>{number}</PartNumber>{more}</Part>")
        };
        let parts: String = parts.iter().map(part).collect();
        RequestedPart::parse_list(
            format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").as_bytes(),
        )
    }

    #[test]
    fn a_list_chooses_among_the_versions_of_parts_and_leaves_out_all_else() {
        let mut files = [(1, PART_BYTES_MIN, 1), (1, PART_BYTES_MIN, 2), (2, 9, 3), (10, 0, 4), (11, 9, 5)]
            .map(|(number, length, data)| file(number, length, data));
        files[4].info.version.length = 8;
        let unused =
            |parts: &[(u16, u8, &str)]| match list(parts).and_then(|list| select_requested(&list, &files)) {
                Ok((_, unused)) => Ok(unused.iter().map(|file| file.0).collect::<Vec<_>>()),
                Err(error) => Err(error.kind),
            };
        assert_eq!(unused(&[(1, 2, ""), (10, 4, "")]), Ok(vec![1, 3, 5]));
        assert_eq!(unused(&[(1, 1, ""), (2, 3, "")]), Ok(vec![2, 4, 5]));
        assert_eq!(unused(&[(2, 3, ""), (10, 4, "")]), Err(Kind::EntityTooSmall));
        assert_eq!(unused(&[(1, 1, ""), (1, 2, "")]), Err(Kind::InvalidPartOrder));
        assert_eq!(unused(&[(1, 3, "")]), Err(Kind::InvalidPart));
        assert_eq!(unused(&[(11, 5, "")]), Err(Kind::InvalidPart));
        assert_eq!(unused(&[(1, 1, "<ChecksumCRC32>AAAAAA==</ChecksumCRC32>")]), Err(Kind::InvalidPart));
        assert_eq!(unused(&[(10_001, 1, "")]), Err(Kind::InvalidArgument));
    }

    const IN_LIST: &[&str] =
        &["0", "9", "f", "+", "=", "\"", " ", "<", ">", "/", "&", "é", "<Part/>", "<ETag/>", "<a/>"];

    /// What a part's digests are made of, which checksums it names, and how its fields are written.
    type Form = (u8, u8, &'static str, &'static str, usize);

    fn form() -> impl Strategy<Value = Form> {
        let quote = select(&["", "\"", "&quot;", "&#34;", "&amp;quot;"][..]);
        (any::<u8>(), 0..32u8, quote, select(&["", " ", "\r\n\t"][..]), 0..7usize)
    }

    /// A request to complete an upload, and what it says.
    fn request(parts: impl IntoIterator<Item = (u16, Form)>) -> (String, Vec<RequestedPart>) {
        let mut text = String::new();
        let mut list = vec![];
        for (number, (data, named, quote, space, first)) in parts {
            let md5: [u8; 16] = <md5::Md5 as md5::Digest>::digest([data]).into();
            let hex = if data < 128 { HEXLOWER.encode(&md5) } else { HEXLOWER.encode(&md5).to_uppercase() };
            let algorithms =
                Algorithm::ALL.into_iter().filter(|algorithm| named >> *algorithm as u8 & 1 == 1);
            let checksums: Vec<_> = algorithms.map(|algorithm| checksum(algorithm, &[data])).collect();
            let field = |name: &str, value: String| format!("<{name}>{space}{value}{space}</{name}>{space}");
            let mut fields =
                vec![field("PartNumber", number.to_string()), field("ETag", [quote, &hex, quote].concat())];
            fields.extend(checksums.iter().map(|sum| field(&sum.algorithm.xml_name(), sum.base64())));
            let first = first % fields.len();
            fields.rotate_left(first);
            text += &field("Part", fields.concat());
            list.push(RequestedPart { number, md5, checksums });
        }
        (format!("<CompleteMultipartUpload>{text}</CompleteMultipartUpload>"), list)
    }

    fn is_valid(list: &[RequestedPart]) -> bool {
        let numbers = [0].into_iter().chain(list.iter().map(|part| part.number)).chain([10_001]);
        !list.is_empty() && numbers.is_sorted_by(|a, b| a < b)
    }

    proptest! {
        #[test]
        fn a_list_is_read_as_it_was_written_if_its_numbers_ascend(
            mut parts in vec((prop_oneof![0..6u16, 9_997..10_002u16], form()), 0..4),
            is_sorted: bool,
        ) {
            if is_sorted {
                parts.sort_unstable();
            }
            let (text, list) = request(parts);
            prop_assert_eq!(RequestedPart::parse_list(text.as_bytes()).ok(), is_valid(&list).then_some(list));
        }

        #[test]
        fn a_change_in_a_list_is_refused_or_concerns_one_part(
            parts in btree_map(1..=PARTS_MAX, form(), 1..3),
            edit in edit(IN_LIST),
        ) {
            let (text, list) = request(parts);
            if let Ok(found) = RequestedPart::parse_list(&edit.of_bytes(text.as_bytes())) {
                prop_assert!(is_valid(&found) && found.len() == list.len());
                prop_assert!(found.iter().zip(&list).filter(|(a, b)| a != b).count() <= 1);
            }
        }

        #[test]
        fn sizes_give_the_ranges_back(lengths in vec(0..3u64, 1..30)) {
            let parts: Vec<Part> = lengths.iter().map(|length| Part::of(&file(1, *length, 0)).unwrap()).collect();
            let sizes = encode_sizes(&parts).unwrap();
            let length = lengths.iter().sum();
            let found: Vec<u64> = decode_ranges(&sizes, length).unwrap().iter().map(|r| r.end - r.start).collect();
            prop_assert_eq!(found, lengths);
            prop_assert_eq!(decode_ranges(&sizes, length + 1), None);
        }

        #[test]
        fn no_name_or_note_causes_a_panic(text in "([0-9]{1,20}[x,-]|CRC32\\.|.){0,8}", length: u64) {
            prop_assert!(decode_ranges(&text, length).is_none_or(|ranges| ranges.len() <= PARTS_MAX.into()));
            let stranger = Listed { key: text, ..file(1, 1, 1) };
            prop_assert!(Part::of(&stranger).is_none());
        }
    }
}
