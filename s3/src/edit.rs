//! Random texts and small changes of them, for the tests of parsers. A valid text with one change gets much
//! further into a parser than a random one.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

/// Up to `most` of these pieces.
pub fn text(pieces: &'static [&'static str], most: usize) -> impl Strategy<Value = String> {
    vec(select(pieces), 0..=most).prop_map(|pieces| pieces.concat())
}

/// Replaces up to two bytes with a piece, or with nothing. That can leave a text as it is.
#[derive(Clone, Debug)]
pub struct Edit {
    at: Index,
    /// Whether it begins at punctuation, which is where parsers decide.
    is_at_mark: bool,
    removed: usize,
    inserted: String,
}

pub fn edit(pieces: &'static [&'static str]) -> impl Strategy<Value = Edit> {
    (any::<Index>(), any::<bool>(), 0..=2usize, text(pieces, 1))
        .prop_map(|(at, is_at_mark, removed, inserted)| Edit { at, is_at_mark, removed, inserted })
}

impl Edit {
    pub fn of_bytes(&self, old: &[u8]) -> Vec<u8> {
        let at = self.at.index(old.len() + 1);
        let at =
            at + old[at..].iter().take_while(|byte| self.is_at_mark && byte.is_ascii_alphanumeric()).count();
        [&old[..at], self.inserted.as_bytes(), &old[old.len().min(at + self.removed)..]].concat()
    }

    pub fn of(&self, old: &str) -> String {
        String::from_utf8_lossy(&self.of_bytes(old.as_bytes())).into()
    }
}
