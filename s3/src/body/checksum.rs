//! The checksums of S3, and what the headers of a request say about them.

use crate::http::error::{Kind, Result, quoted};
use crate::http::request::Head;
use client::objects::Crc;
use common::checksum::Md5;
use crc_fast::CrcAlgorithm;
use data_encoding::BASE64;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};

const HEADER_PREFIX: &str = "x-amz-checksum-";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

impl Algorithm {
    pub const ALL: [Algorithm; 5] =
        [Algorithm::Crc32, Algorithm::Crc32c, Algorithm::Crc64Nvme, Algorithm::Sha1, Algorithm::Sha256];

    pub fn name(self) -> &'static str {
        match self {
            Algorithm::Crc32 => "CRC32",
            Algorithm::Crc32c => "CRC32C",
            Algorithm::Crc64Nvme => "CRC64NVME",
            Algorithm::Sha1 => "SHA1",
            Algorithm::Sha256 => "SHA256",
        }
    }

    pub fn from_name(name: &str) -> Result<Algorithm> {
        let unknown =
            || format!("the checksum {} is not CRC32, CRC32C, CRC64NVME, SHA1 or SHA256", quoted(name));
        let found = Algorithm::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| Kind::InvalidRequest.because(unknown()))
    }

    pub fn header_name(self) -> String {
        format!("{HEADER_PREFIX}{}", self.name().to_ascii_lowercase())
    }

    pub fn xml_name(self) -> String {
        format!("Checksum{}", self.name())
    }

    fn digest_len(self) -> usize {
        match self {
            Algorithm::Crc32 | Algorithm::Crc32c => 4,
            Algorithm::Crc64Nvme => 8,
            Algorithm::Sha1 => 20,
            Algorithm::Sha256 => 32,
        }
    }

    fn crc(self) -> Option<CrcAlgorithm> {
        match self {
            Algorithm::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
            Algorithm::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
            Algorithm::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
            Algorithm::Sha1 | Algorithm::Sha256 => None,
        }
    }

    pub fn is_crc(self) -> bool {
        self.crc().is_some()
    }

    /// The CRC algorithm stored with an object: the client's algorithm if it is a CRC, or else CRC32, which
    /// all SDKs support.
    pub fn stored_crc(of_client: Option<Algorithm>) -> Algorithm {
        of_client.filter(|algorithm| algorithm.is_crc()).unwrap_or(Algorithm::Crc32)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checksum {
    pub algorithm: Algorithm,
    /// The digest, big-endian, in the algorithm's length.
    bytes: Vec<u8>,
}

impl Checksum {
    pub fn new(algorithm: Algorithm, bytes: Vec<u8>) -> Option<Checksum> {
        (bytes.len() == algorithm.digest_len()).then_some(Checksum { algorithm, bytes })
    }

    pub fn parse(algorithm: Algorithm, base64: &str) -> Result<Checksum> {
        let wrong = || format!("{} is no {} in Base64", quoted(base64), algorithm.name());
        let parsed = BASE64.decode(base64.as_bytes()).ok().and_then(|bytes| Checksum::new(algorithm, bytes));
        parsed.ok_or_else(|| Kind::InvalidRequest.because(wrong()))
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn base64(&self) -> String {
        BASE64.encode(&self.bytes)
    }

    fn from_u64(algorithm: Algorithm, number: u64) -> Checksum {
        Checksum { algorithm, bytes: number.to_be_bytes()[8 - algorithm.digest_len()..].to_vec() }
    }

    fn to_u64(&self) -> u64 {
        self.bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
    }

    /// The form that the masters store; `None` for a SHA.
    pub fn crc(&self) -> Option<Crc> {
        match self.algorithm {
            Algorithm::Crc32 => Some(Crc::Crc32(self.to_u64() as u32)),
            Algorithm::Crc32c => Some(Crc::Crc32c(self.to_u64() as u32)),
            Algorithm::Crc64Nvme => Some(Crc::Crc64Nvme(self.to_u64())),
            Algorithm::Sha1 | Algorithm::Sha256 => None,
        }
    }

    /// The CRC of this data concatenated with `length` bytes whose CRC is `next`. `None` unless both use the
    /// same CRC algorithm.
    pub fn combine_crc(&self, next: &Checksum, length: u64) -> Option<Checksum> {
        let crc = self.algorithm.crc().filter(|_| next.algorithm == self.algorithm)?;
        let number = crc_fast::checksum_combine(crc, self.to_u64(), next.to_u64(), length);
        Some(Checksum::from_u64(self.algorithm, number))
    }
}

impl From<Crc> for Checksum {
    fn from(crc: Crc) -> Checksum {
        match crc {
            Crc::Crc32(number) => Checksum::from_u64(Algorithm::Crc32, number.into()),
            Crc::Crc32c(number) => Checksum::from_u64(Algorithm::Crc32c, number.into()),
            Crc::Crc64Nvme(number) => Checksum::from_u64(Algorithm::Crc64Nvme, number),
        }
    }
}

pub enum Hasher {
    Md5(Box<Md5>),
    Crc(Algorithm, Box<crc_fast::Digest>),
    Sha(Box<Context>),
}

impl Hasher {
    pub fn md5() -> Hasher {
        Hasher::Md5(Box::default())
    }

    pub fn new(algorithm: Algorithm) -> Hasher {
        match algorithm.crc() {
            Some(crc) => Hasher::Crc(algorithm, Box::new(crc_fast::Digest::new(crc))),
            None if algorithm == Algorithm::Sha1 => {
                Hasher::Sha(Box::new(Context::new(&SHA1_FOR_LEGACY_USE_ONLY)))
            }
            None => Hasher::Sha(Box::new(Context::new(&SHA256))),
        }
    }

    pub fn update(&mut self, data: &[u8]) {
        match self {
            Hasher::Md5(md5) => md5.add(data),
            Hasher::Crc(_, crc) => crc_fast::Digest::update(crc, data),
            Hasher::Sha(sha) => sha.update(data),
        }
    }

    pub fn finish(self) -> Vec<u8> {
        match self {
            Hasher::Md5(md5) => md5.finish().to_vec(),
            Hasher::Crc(algorithm, crc) => {
                Checksum::from_u64(algorithm, crc_fast::Digest::finalize(&crc)).bytes
            }
            Hasher::Sha(sha) => sha.finish().as_ref().to_vec(),
        }
    }
}

/// The algorithm and the value of a request's header `x-amz-checksum-ALGORITHM`.
pub fn parse_header(head: &Head) -> Result<Option<(Algorithm, &str)>> {
    let mut found = None;
    // `iter` yields a repeated header once per line, so duplicates are refused too.
    for header in head.headers.iter().map(|(name, _)| name.as_str()) {
        let name =
            header.strip_prefix(HEADER_PREFIX).filter(|name| !["algorithm", "mode", "type"].contains(name));
        if let (Some(name), Some(value)) = (name, head.header(header))
            && found.replace((Algorithm::from_name(name)?, value)).is_some()
        {
            return Err(Kind::InvalidRequest.because("a request can have only one x-amz-checksum header"));
        }
    }
    Ok(found)
}

/// Checksum type of a multipart upload: the checksum of the parts' checksums.
pub const COMPOSITE: &str = "COMPOSITE";
/// Checksum type of a multipart upload: the checksum of all its data.
pub const FULL_OBJECT: &str = "FULL_OBJECT";

/// The value of the header `x-amz-checksum-type`, for an upload with this algorithm.
pub fn parse_type_header(head: &Head, algorithm: Option<Algorithm>) -> Result<Option<&'static str>> {
    let Some(text) = head.header("x-amz-checksum-type") else { return Ok(None) };
    match [COMPOSITE, FULL_OBJECT].into_iter().find(|known| known.eq_ignore_ascii_case(text)) {
        None => Err(Kind::InvalidRequest.because("x-amz-checksum-type is COMPOSITE or FULL_OBJECT")),
        Some(FULL_OBJECT) if algorithm.is_some_and(|algorithm| !algorithm.is_crc()) => {
            Err(Kind::InvalidRequest.because("the checksum type FULL_OBJECT needs a CRC, not a SHA"))
        }
        known => Ok(known),
    }
}

/// The name and value of the header that follows an `aws-chunked` body.
pub type Trailer = (String, String);

/// The digests that a request declares for its body.
#[derive(Clone, Debug, Default)]
pub struct DeclaredDigests {
    pub md5: Option<[u8; 16]>,
    /// The algorithm of the declared checksum.
    pub algorithm: Option<Algorithm>,
    /// The checksum; `None` if it is sent in a trailer.
    checksum: Option<Checksum>,
}

impl DeclaredDigests {
    pub fn of(head: &Head) -> Result<DeclaredDigests> {
        let mut expected = DeclaredDigests::without_checksum_header(head)?;
        if let Some((algorithm, value)) = parse_header(head)? {
            if expected.algorithm.replace(algorithm).is_some() {
                return Err(
                    Kind::InvalidRequest.because("the request has a checksum and announces another one")
                );
            }
            expected.checksum = Some(Checksum::parse(algorithm, value)?);
        }
        Ok(expected)
    }

    /// Ignores `x-amz-checksum-*`, for CompleteMultipartUpload, where that header describes the object and
    /// not the body.
    pub fn without_checksum_header(head: &Head) -> Result<DeclaredDigests> {
        let md5 = head.header("content-md5").map(|text| {
            let md5 = BASE64.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
            md5.ok_or_else(|| Kind::InvalidDigest.because("Content-MD5 is no MD5 in Base64"))
        });
        let trailer = head.header("x-amz-trailer").map(|name| {
            let name = name.to_ascii_lowercase();
            Algorithm::from_name(name.strip_prefix(HEADER_PREFIX).unwrap_or(&name))
        });
        Ok(DeclaredDigests { md5: md5.transpose()?, algorithm: trailer.transpose()?, checksum: None })
    }

    /// Compares the declared digests, including the one in `trailer`, with those computed from the body.
    pub fn check(self, md5: [u8; 16], found: Option<&Checksum>, trailer: Option<Trailer>) -> Result<()> {
        let value = match (self.algorithm, self.checksum, trailer) {
            (None, _, None) => None,
            (Some(_), Some(value), None) => Some(value),
            (Some(algorithm), None, Some((name, value))) if name == algorithm.header_name() => {
                Some(Checksum::parse(algorithm, &value)?)
            }
            _ => {
                return Err(Kind::InvalidRequest.because("the body's trailer is not what x-amz-trailer says"));
            }
        };
        let differs = |name| Err(Kind::BadDigest.because(format!("the body does not match its {name}")));
        match value {
            _ if self.md5.is_some_and(|expected| expected != md5) => differs("Content-MD5"),
            Some(value) if Some(&value) != found => differs(value.algorithm.name()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::edit::edit;
    use crate::http::request::tests::head;
    use data_encoding::HEXLOWER;
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;
    use proptest::sample::select;

    pub fn checksum(algorithm: Algorithm, data: &[u8]) -> Checksum {
        let mut hasher = Hasher::new(algorithm);
        hasher.update(data);
        Checksum::new(algorithm, hasher.finish()).unwrap()
    }

    #[test]
    fn each_algorithm_makes_its_check_value() {
        let starts = ["cbf43926", "e3069283", "ae8b14860a799888", "f7c3bc1d808e0473", "15e2b0d3c33891eb"];
        for (algorithm, start) in Algorithm::ALL.into_iter().zip(starts) {
            assert!(HEXLOWER.encode(checksum(algorithm, b"123456789").bytes()).starts_with(start));
        }
    }

    #[test]
    fn the_md5_agrees_with_another_implementation_however_the_bytes_are_divided() {
        let bytes: Vec<u8> = (0..200_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for length in 0..bytes.len() {
            let expected = <md5::Md5 as md5::Digest>::digest(&bytes[..length]).to_vec();
            for part_bytes in [1, 7, 63, 64, 65, 130, 200] {
                let mut hasher = Hasher::md5();
                bytes[..length].chunks(part_bytes).for_each(|part| hasher.update(part));
                assert_eq!(hasher.finish(), expected, "{length} bytes in parts of {part_bytes}");
            }
        }
    }

    #[test]
    fn a_checksum_that_is_wrong_missing_or_not_announced_is_refused() {
        let found = checksum(Algorithm::Crc32, b"data");
        let name = "x-amz-checksum-crc32";
        let right = found.base64();
        let check = |headers: &[(&str, &str)], trailer: Option<&str>| {
            let trailer = trailer.map(|value| (name.into(), value.into()));
            let expected = DeclaredDigests::of(&head("PUT /b/k", headers));
            expected.and_then(|e| e.check([0; 16], Some(&found), trailer)).map_err(|error| error.kind)
        };
        assert_eq!(check(&[(name, &right)], None), Ok(()));
        assert_eq!(check(&[("x-amz-trailer", name)], Some(&right)), Ok(()));
        assert_eq!(check(&[(name, "AAAAAA==")], None), Err(Kind::BadDigest));
        assert_eq!(check(&[("x-amz-trailer", name)], Some("AAAAAA==")), Err(Kind::BadDigest));
        assert_eq!(check(&[("content-md5", &BASE64.encode(&[1; 16]))], None), Err(Kind::BadDigest));
        assert_eq!(check(&[("content-md5", "AAAA")], None), Err(Kind::InvalidDigest));
        assert_eq!(check(&[("x-amz-trailer", name)], None), Err(Kind::InvalidRequest));
        assert_eq!(check(&[], Some(&right)), Err(Kind::InvalidRequest));
        assert_eq!(check(&[("x-amz-checksum-other", "AAAA")], None), Err(Kind::InvalidRequest));
    }

    /// The ends of the names of headers, with the kind and the length of their checksums.
    const KINDS: &[(&str, Option<(Algorithm, usize)>)] = &[
        ("crc32", Some((Algorithm::Crc32, 4))),
        ("crc32c", Some((Algorithm::Crc32c, 4))),
        ("CRC64nvme", Some((Algorithm::Crc64Nvme, 8))),
        ("sha1", Some((Algorithm::Sha1, 20))),
        ("sha256", Some((Algorithm::Sha256, 32))),
        ("crc3", None),
        ("", None),
    ];

    /// By how much a value is longer than it should be.
    fn excess() -> impl Strategy<Value = isize> {
        prop_oneof![4 => Just(0), 1 => -4..4isize]
    }

    proptest! {
        #[test]
        fn a_checksum_is_read_from_its_base64_and_from_no_similar_text(
            algorithm in select(&Algorithm::ALL[..]),
            data: u32,
            edit in edit(&["A", "B", "Q", "/", "+", "-", "_", "=", "==", " ", "\n", "é"]),
        ) {
            let sum = checksum(algorithm, &data.to_le_bytes());
            prop_assert_eq!(Checksum::parse(algorithm, &sum.base64()), Ok(sum.clone()));
            let text = edit.of(&sum.base64());
            if let Ok(other) = Checksum::parse(algorithm, &text) {
                prop_assert_eq!(other.bytes.len(), sum.bytes.len());
                prop_assert_eq!(other == sum, text == sum.base64());
            }
        }

        #[test]
        fn a_request_can_name_one_known_checksum_and_an_md5_of_the_right_lengths(
            sums in vec((select(KINDS), excess(), any::<u8>()), 0..3),
            trailer in option::weighted(0.3, select(KINDS)),
            md5 in option::of((excess(), any::<u8>())),
            other in select(&["x-amz-checksum-mode", "x-amz-checksum-type", "x-amz-checksum-algorithm"][..]),
        ) {
            let base64 = |byte, length: usize, excess|
                BASE64.encode(&vec![byte; length.strict_add_signed(excess)]);
            let mut headers = vec![(other.to_owned(), "SHA1".to_owned())];
            headers.extend(md5.map(|(excess, byte)| ("content-md5".into(), base64(byte, 16, excess))));
            let announced = trailer.map(|(name, _)| format!("X-Amz-Checksum-{name}"));
            headers.extend(announced.map(|name| ("x-amz-trailer".into(), name)));
            // What each header says, unless it is wrong.
            let mut named = Vec::from_iter(trailer.map(|(_, kind)| Some((Some(kind?.0), None))));
            for ((name, kind), excess, byte) in sums {
                let length = kind.map_or(4, |(_, length)| length);
                headers.push((format!("x-amz-checksum-{name}"), base64(byte, length, excess)));
                let kind = kind.filter(|_| excess == 0);
                named.push(kind.map(|(kind, _)| (Some(kind), Some(vec![byte; length]))));
            }
            let sum = if named.len() > 1 { None } else { named.pop().unwrap_or(Some((None, None))) };
            let md5 = md5.map_or(Some(None), |(excess, byte)| (excess == 0).then_some(Some([byte; 16])));
            let headers: Vec<_> = headers.iter().map(|(name, value)| (&**name, &**value)).collect();
            let found = DeclaredDigests::of(&head("PUT /b/k", &headers)).ok();
            let found = found.map(|found| (found.md5, (found.algorithm, found.checksum.map(|sum| sum.bytes))));
            prop_assert_eq!(found, md5.zip(sum));
        }

        #[test]
        fn crcs_of_parts_make_that_of_the_whole(a: Vec<u8>, b: Vec<u8>, kind in 0..3usize) {
            let of = |data: &[u8]| checksum(Algorithm::ALL[kind], data);
            let whole = of(&[&a[..], &b].concat());
            prop_assert_eq!(&of(&a).combine_crc(&of(&b), b.len() as u64).unwrap(), &whole);
            prop_assert_eq!(Checksum::from(whole.crc().unwrap()), whole);
        }
    }
}
