//! Parsers for the names of servers, stores and hosts, and for counts.

use common::{ClientNumber, Principal, ServerId, StoreId};
use std::fmt;

/// Something that the masters have given a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Member(Principal),
    Store(StoreId),
}

impl Part {
    /// Parses `m2`, `cs2`, `client2` or `s2`.
    pub fn parse(text: &str) -> Option<Part> {
        let text = text.to_ascii_lowercase();
        let digits = text.trim_start_matches(|c: char| c.is_ascii_lowercase());
        Some(match &text[..text.len() - digits.len()] {
            "m" => Part::Member(Principal::Master(digits.parse().ok()?)),
            "cs" => Part::Member(Principal::Server(ServerId(digits.parse().ok()?))),
            "client" => Part::Member(Principal::Client(ClientNumber(digits.parse().ok()?))),
            "s" => Part::Store(StoreId(digits.parse().ok()?)),
            _ => return None,
        })
    }

    pub fn kind(self) -> Kind {
        match self {
            Part::Member(Principal::Master(_)) => MASTER,
            Part::Member(Principal::Server(_)) => SERVER,
            Part::Member(Principal::Client(_)) => CLIENT,
            Part::Store(_) => STORE,
        }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Part::Member(who) => write!(f, "{who}"),
            Part::Store(store) => write!(f, "{store}"),
        }
    }
}

/// How the parts of one kind are spelled: `s3`, or `store:s3`, which cannot mean a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    pub word: &'static str,
    letters: &'static str,
}

const MASTER: Kind = Kind { word: "master", letters: "m" };
const SERVER: Kind = Kind { word: "server", letters: "cs" };
const CLIENT: Kind = Kind { word: "client", letters: "client" };
const STORE: Kind = Kind { word: "store", letters: "s" };

/// The readings of a name on the command line; at least one. Only the cluster knows whether `cs02` is a
/// chunkserver or a host, so `admin::names` decides that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypedName {
    pub part: Option<Part>,
    pub host: Option<String>,
}

impl TypedName {
    /// Parses the name of a host, or of a part of one of these kinds. A bare number is of the first.
    fn parse(text: &str, kinds: &[Kind]) -> Option<TypedName> {
        let of_kind = |kind: Kind, text: &str| {
            let part = Part::parse(text)
                .or_else(|| Part::parse(&format!("{}{}", kind.letters, text.parse::<u64>().ok()?)));
            part.filter(|part| part.kind() == kind)
        };
        let (word, rest) = text.split_once(':').unwrap_or_default();
        let (part, host) = match kinds.iter().find(|kind| kind.word == word) {
            Some(kind) => (of_kind(*kind, rest), None),
            None if word == "host" => (None, Some(rest)),
            None if text.parse::<u64>().is_ok() => (of_kind(kinds[0], text), None),
            None => (Part::parse(text).filter(|part| kinds.contains(&part.kind())), Some(text)),
        };
        let host = host.filter(|host| !host.is_empty()).map(String::from);
        (part.is_some() || host.is_some()).then_some(TypedName { part, host })
    }

    fn parse_part(text: &str, kinds: &[Kind]) -> Option<TypedName> {
        TypedName::parse(text, kinds).filter(|name| name.part.is_some())
    }
}

const SERVER_HINT: &str = "a server is named as `admin servers` shows it: cs2";
const STORE_HINT: &str = "a store is named as `admin servers` shows it: s3";
pub(super) const MASTER_HINT: &str = "a master is named as `admin status` or `admin certs` shows it: 2 or m2";

pub fn stopped_name(text: &str) -> Result<TypedName, &'static str> {
    TypedName::parse(text, &[SERVER, MASTER]).ok_or(SERVER_HINT)
}

pub fn drained_name(text: &str) -> Result<TypedName, &'static str> {
    TypedName::parse(text, &[SERVER, STORE]).ok_or(if text.starts_with(STORE.word) {
        STORE_HINT
    } else {
        SERVER_HINT
    })
}

pub fn forgotten_name(text: &str) -> Result<TypedName, &'static str> {
    TypedName::parse(text, &[STORE, SERVER]).ok_or(STORE_HINT)
}

pub fn absent_name(text: &str) -> Result<TypedName, &'static str> {
    let name = TypedName::parse(text, &[STORE, SERVER, MASTER]).filter(|_| text.parse::<u64>().is_err());
    name.ok_or("name a store, a server or a host: s3, cs2, m1 or node1")
}

pub fn store_name(text: &str) -> Result<TypedName, &'static str> {
    TypedName::parse_part(text, &[STORE]).ok_or(STORE_HINT)
}

pub fn master_name(text: &str) -> Result<TypedName, &'static str> {
    TypedName::parse_part(text, &[MASTER]).ok_or(MASTER_HINT)
}

pub fn member_name(text: &str) -> Result<TypedName, &'static str> {
    let name =
        TypedName::parse_part(text, &[MASTER, SERVER, CLIENT]).filter(|_| text.parse::<u64>().is_err());
    name.ok_or("a member is named as `admin certs` shows it: m2, cs2 or client3")
}

/// Parses a count such as `5000`, `200k` or `1M`.
pub fn count(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let power = ["", "k", "m", "g"].iter().position(|unit| unit.eq_ignore_ascii_case(&text[digits.len()..]));
    let count = power.and_then(|power| digits.parse::<u64>().ok()?.checked_mul(1000u64.pow(power as u32)));
    count.ok_or_else(|| "a count is a whole number, such as 5000, 200k or 1M".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The two readings, with a bar between them.
    fn readings(name: Result<TypedName, &str>) -> String {
        let Ok(TypedName { part, host }) = name else { return "refused".into() };
        format!("{}|{}", part.map_or(String::new(), |part| part.to_string()), host.unwrap_or_default())
    }

    #[test]
    fn what_people_type_is_understood() {
        assert_eq!(["5000", "200k", "1M"].map(count), [Ok(5000), Ok(200_000), Ok(1_000_000)]);
        assert!(["", "M", "1.5M", "1MiB", "99999999999G"].map(count).iter().all(Result::is_err));
        for (typed, expected) in [
            ("CS02", "cs2|CS02"),
            ("2", "cs2|"),
            ("s03", "s3|s03"),
            ("store:s3", "s3|"),
            ("store:3", "s3|"),
            ("server:cs2", "cs2|"),
            ("host:cs2", "|cs2"),
            ("m1", "|m1"),
            ("cs2.example", "|cs2.example"),
            ("fd00::2", "|fd00::2"),
            ("store:cs2", "refused"),
            ("host:", "refused"),
            ("", "refused"),
        ] {
            assert_eq!(readings(drained_name(typed)), expected, "{typed}");
        }
        let bare = [forgotten_name, store_name, master_name, member_name].map(|parse| readings(parse("3")));
        assert_eq!(bare, ["s3|", "s3|", "m3|", "refused"]);
        assert_eq!(readings(master_name("node1")), "refused");
    }
}
