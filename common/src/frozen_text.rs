//! The few words in messages that are part of the released formats. Released builds send or store nothing
//! else by which these cases could be recognized, and they look for the same words themselves.
//!
//! Writers take the words from here, so the rest of each message can be reworded. Only this module decodes
//! them, and other code decides by the values that it returns. A new case gets a code or a field instead.

use crate::wire::health::Problem;
use crate::wire::health::events::{EventKind, EventNote};
use crate::{Code, Refusal};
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
    fn marks(self, message: &str) -> bool {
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

/// A cause of a refusal that shares its code with other causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subcode {
    /// The caller has shown no certificate, and needs one.
    NoCertificate,
    /// A link or a rename would give a file names under two separate quotas.
    SeparateQuotas,
}

impl Refusal {
    /// The cause, if it is more specific than the code.
    pub fn subcode(&self) -> Option<Subcode> {
        let has = |words: FrozenText| words.marks(&self.about);
        match self.code {
            Code::UnknownVersion | Code::NoRight => {
                let is_needed = has(FrozenText::NeedsCredential) || has(FrozenText::NeedsIssuedCredential);
                is_needed.then_some(Subcode::NoCertificate)
            }
            Code::QuotaExceeded => has(FrozenText::SeparateQuotas).then_some(Subcode::SeparateQuotas),
            _ => None,
        }
    }
}

/// Why a leader has closed a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemEnd {
    /// The leader knows that the problem is over.
    Over,
    /// Only an earlier leader has seen the problem, so it may still exist.
    Unseen,
}

impl EventNote {
    /// How this event ends its problem. `None` for all other kinds of events.
    pub fn problem_end(&self) -> Option<ProblemEnd> {
        match self.kind {
            EventKind::ProblemEnded if FrozenText::UnseenProblem.marks(&self.text) => {
                Some(ProblemEnd::Unseen)
            }
            EventKind::ProblemEnded => Some(ProblemEnd::Over),
            _ => None,
        }
    }
}

impl Problem {
    /// Whether this master is one of the problem's items.
    pub fn affects_master(&self, id: u64) -> bool {
        self.items.iter().any(|item| FrozenText::MasterAt(id).marks(item))
    }
}

#[cfg(test)]
mod tests {
    use super::FrozenText::*;
    use super::{Code, EventKind, EventNote, ProblemEnd, Refusal, Subcode};

    #[test]
    fn the_words_count_only_with_their_code_or_kind() {
        for &code in Code::ALL {
            let subcode = |about: &str| Refusal::new(code, about).subcode();
            let is_of_access = matches!(code, Code::UnknownVersion | Code::NoRight);
            for about in ["this cluster needs a credential file", "cs1 needs its credential file"] {
                assert_eq!(subcode(about), is_of_access.then_some(Subcode::NoCertificate), "{code:?}");
            }
            let of_quotas = (code == Code::QuotaExceeded).then_some(Subcode::SeparateQuotas);
            assert_eq!(subcode(&SeparateQuotas.to_string()), of_quotas, "{code:?}");
            assert_eq!(subcode(&format!("/{SeparateQuotas}")), None, "a user can choose this path");
        }

        let end = |kind, text: &str| EventNote::new(kind, "DISK_SLOW", "s1", text).problem_end();
        let unseen = format!("{UnseenProblem} DISK_SLOW");
        assert_eq!(end(EventKind::ProblemEnded, &unseen), Some(ProblemEnd::Unseen));
        assert_eq!(end(EventKind::ProblemEnded, &format!("/{unseen}")), Some(ProblemEnd::Over));
        assert_eq!(end(EventKind::Change, &unseen), None);
    }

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
