//! Errors of the client library.

use common::{Code, FileId, Refusal};

/// An error of the client library.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// A server refused the request, so nothing was changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No reply came before the deadline. A requested change may or may not have been made.
    #[error("{action}: no answer within {ms} ms{} (last: {last})", outcome_suffix(.action))]
    Unknown {
        /// A description of the request.
        action: String,
        /// How long the client tried, in milliseconds.
        ms: u64,
        /// The result of the last attempt.
        last: String,
    },
    /// The response does not match the request.
    #[error("{0}: the answer does not fit the question; is the server of another version?")]
    Unexpected(&'static str),
    /// No replica returned the data.
    #[error("read {what}: no replica answers (last: {last})")]
    Unreadable {
        /// The data that was requested.
        what: String,
        /// The result of the last attempt.
        last: String,
    },
}

/// Marks the `action` of a read-only request; only `Error::unanswered_query` adds it. Programs construct and
/// match `Error::Unknown`, so that variant cannot get a field for this.
const QUERY_PREFIX: &str = "ask ";

/// What an error message says about the outcome of an action without an answer.
fn outcome_suffix(action: &str) -> &'static str {
    if action.starts_with(QUERY_PREFIX) { "" } else { "; whether it was done is not known" }
}

/// The answer to a request; `None` from masters of an earlier build, which cannot decode it.
pub(crate) fn if_supported<T>(answer: Result<T, Error>) -> Result<Option<T>, Error> {
    match answer {
        Err(error) if error.code() == Some(Code::BadBody) => Ok(None),
        answer => answer.map(Some),
    }
}

/// The refusal for a request that needs masters of a later build.
pub(crate) fn needs_upgrade(why: impl std::fmt::Display) -> Error {
    Refusal::new(Code::UnknownVersion, why).into()
}

/// Refuses to change a file in a snapshot. Such a file can share chunk handles with the live file, so the
/// stores would apply the write to the live file.
pub(crate) fn check_writable(file: FileId) -> Result<(), Error> {
    if file.is_in_snapshot() {
        Err(Refusal::new(Code::ReadOnly, "a file of a snapshot").into())
    } else {
        Ok(())
    }
}

impl Error {
    /// The timeout of a read-only request, whose message need not warn of an unknown outcome.
    pub(crate) fn unanswered_query(subject: impl std::fmt::Display, ms: u64, last: String) -> Error {
        Error::Unknown { action: format!("{QUERY_PREFIX}{subject}"), ms, last }
    }

    /// Whether the masters have refused a request because their build or state machine version is too old.
    pub(crate) fn is_unsupported(&self) -> bool {
        matches!(self.code(), Some(Code::UnknownVersion | Code::BadBody))
    }

    /// The code of a refusal.
    pub fn code(&self) -> Option<Code> {
        match self {
            Error::Refused(refusal) => Some(refusal.code),
            _ => None,
        }
    }
}

impl From<Code> for Error {
    fn from(code: Code) -> Error {
        Error::Refused(code.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_after_a_change_its_outcome_is_unknown() {
        let query = Error::unanswered_query("the masters", 5, "none".into());
        assert_eq!(query.to_string(), "ask the masters: no answer within 5 ms (last: none)");
        let change = Error::Unknown { action: "change the metadata".into(), ms: 5, last: "none".into() };
        assert!(change.to_string().contains("whether it was done is not known"));
    }
}
