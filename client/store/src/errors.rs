//! Translates errors of the client library into those of `object_store`.

use client::Code;
use client::objects::Condition;
use object_store::Error;

/// Whether a request got no answer. A change may then have been made: read the object before you repeat it.
pub fn is_outcome_unknown(error: &Error) -> bool {
    let Error::Generic { source, .. } = error else { return false };
    matches!(source.downcast_ref(), Some(client::Error::Unknown { .. } | client::Error::Unexpected(_)))
}

/// An error for which `object_store` has no kind.
pub(crate) fn generic_error(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic { store: "Cairn", source: source.into() }
}

/// The error of a request about a path.
pub(crate) fn path_error(path: impl ToString, error: client::Error) -> Error {
    let path = path.to_string();
    let code = error.code();
    let source = Box::new(error);
    match code {
        Some(Code::NotFound | Code::NoBucket | Code::NoSuchFileId) => Error::NotFound { path, source },
        Some(Code::NoRight | Code::NotYours | Code::ReadOnly) => Error::PermissionDenied { path, source },
        Some(Code::CredentialRemoved) => Error::Unauthenticated { path, source },
        _ => generic_error(*source),
    }
}

/// Translates the error of a conditional change. Callers treat a failed precondition as a lost race, and
/// retry. So only a refusal may map to it, never an unknown outcome.
pub(crate) fn conditional_error(path: impl ToString, condition: Condition, error: client::Error) -> Error {
    match (condition, error.code()) {
        (Condition::Absent, Some(Code::ConditionFailed)) => {
            Error::AlreadyExists { path: path.to_string(), source: error.into() }
        }
        (Condition::Is(_), Some(Code::ConditionFailed | Code::NotFound)) => {
            Error::Precondition { path: path.to_string(), source: error.into() }
        }
        _ => path_error(path, error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::objects::Version;

    #[test]
    fn a_change_without_an_answer_is_no_failed_condition() {
        let version = Version { file: common::FileId(7), ctime_ns: 1, length: 2 };
        for condition in [Condition::Absent, Condition::Is(version)] {
            let unknown = client::Error::Unknown { action: "put".into(), ms: 5, last: String::new() };
            assert!(is_outcome_unknown(&conditional_error("a", condition, unknown)));
            let refused = conditional_error("a", condition, Code::ConditionFailed.into());
            assert!(matches!(refused, Error::AlreadyExists { .. } | Error::Precondition { .. }));
            assert!(!is_outcome_unknown(&conditional_error("a", condition, Code::QuotaExceeded.into())));
        }
    }
}
