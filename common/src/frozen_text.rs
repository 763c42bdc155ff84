//! The few words in messages that are part of the protocol. Released builds send or store nothing else by
//! which these cases could be recognized. Writers and readers both take the words from here, so the rest of
//! each message can be reworded. A new case gets a code or a field, and no place in this list.

use std::fmt;

/// Words that never change, because other processes decide by them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrozenText {
    /// In the refusal of a caller without a certificate, which has the code of a version mismatch.
    NeedsCredential,
    /// In the refusal of a chunkserver whose certificate is issued, and may be on its way.
    NeedsIssuedCredential,
    /// The refusal of a hard link across quotas, which has the code of a full quota.
    SeparateQuotas,
    /// Begins the event that ends a problem which only an earlier leader has seen.
    UnseenProblem,
    /// Begins a problem's item for this master. Its address follows.
    MasterAt(u64),
}

impl FrozenText {
    /// Whether a message has these words in their place.
    pub fn marks(self, message: &str) -> bool {
        let words = self.to_string();
        match self {
            FrozenText::NeedsCredential | FrozenText::NeedsIssuedCredential => message.contains(&words),
            FrozenText::SeparateQuotas => message == words,
            FrozenText::UnseenProblem | FrozenText::MasterAt(_) => message.starts_with(&words),
        }
    }
}

impl fmt::Display for FrozenText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FrozenText::NeedsCredential => f.write_str("needs a credential file"),
            FrozenText::NeedsIssuedCredential => f.write_str("needs its credential file"),
            FrozenText::SeparateQuotas => {
                f.write_str("a file cannot have hard links under two separate quotas; copy it instead")
            }
            FrozenText::UnseenProblem => f.write_str(crate::wire::health::UNSEEN_PROBLEM_TEXT),
            FrozenText::MasterAt(id) => write!(f, "m{id} at "),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::FrozenText::*;

    #[test]
    fn the_words_are_those_of_released_builds() {
        let released = [
            (NeedsCredential, "this cluster ", "needs a credential file", "; an administrator makes one"),
            (NeedsIssuedCredential, "cs1 ", "needs its credential file", ""),
            (
                SeparateQuotas,
                "",
                "a file cannot have hard links under two separate quotas; copy it instead",
                "",
            ),
            (UnseenProblem, "", "the new leader does not see", " DISK_SLOW for s1"),
            (MasterAt(1), "", "m1 at ", "a:7000 (m11 at b:7000 answers)"),
            (MasterAt(11), "", "m11 at ", "b:7000"),
        ];
        for (text, before, words, after) in released {
            assert_eq!(text.to_string(), words);
            let message = [before, words, after].concat();
            for (other, ..) in released {
                assert_eq!(other.marks(&message), other == text, "{other:?} in {message}");
            }
        }
    }
}
