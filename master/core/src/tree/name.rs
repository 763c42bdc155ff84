//! A name as the key of a map. Short names, as most are, are stored in place, without an allocation.

use std::cmp::Ordering;
use std::fmt;

/// Longest name that is stored in place, in bytes.
const INLINE_BYTES_MAX: usize = 22;

#[derive(Clone)]
pub(crate) enum Name {
    Short { len: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Long(Box<[u8]>),
}

const _: () = assert!(size_of::<Name>() == 24);

impl Name {
    pub fn new(name: &[u8]) -> Name {
        if name.len() > INLINE_BYTES_MAX {
            return Name::Long(name.into());
        }
        let mut bytes = [0; INLINE_BYTES_MAX];
        bytes[..name.len()].copy_from_slice(name);
        Name::Short { len: name.len() as u8, bytes }
    }

    pub fn bytes(&self) -> &[u8] {
        match self {
            Name::Short { len, bytes } => &bytes[..*len as usize],
            Name::Long(bytes) => bytes,
        }
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Name) -> bool {
        self.bytes() == other.bytes()
    }
}

impl Eq for Name {}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Name) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Name {
    fn cmp(&self, other: &Name) -> Ordering {
        match (self, other) {
            // Short names are padded with zeros, so they can be compared as integers, without a call of
            // `memcmp`.
            (Name::Short { len, bytes }, Name::Short { len: other_len, bytes: other }) => {
                (sort_key(bytes), len).cmp(&(sort_key(other), other_len))
            }
            _ => self.bytes().cmp(other.bytes()),
        }
    }
}

/// The first and the last bytes, which overlap, as numbers that have the order of the bytes.
fn sort_key(bytes: &[u8; INLINE_BYTES_MAX]) -> (u128, u64) {
    let first = bytes.first_chunk().expect("it is longer");
    let last = bytes.last_chunk().expect("it is longer");
    (u128::from_be_bytes(*first), u64::from_be_bytes(*last))
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        String::from_utf8_lossy(self.bytes()).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_the_order_of_their_bytes() {
        let ends: [&[u8]; 5] = [b"", b"\0", b"a", b"\xff", b"\x01z"];
        let names: Vec<Vec<u8>> = (0..INLINE_BYTES_MAX + 2)
            .flat_map(|len| ends.map(|end| [&b"a".repeat(len), end].concat()))
            .collect();
        for (a, b) in names.iter().flat_map(|a| names.iter().map(move |b| (a, b))) {
            assert_eq!(Name::new(a).cmp(&Name::new(b)), a.cmp(b), "{a:?} and {b:?}");
        }
    }
}
