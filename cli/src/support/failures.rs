//! Error handling for commands on many files: report each failed file, continue, and fail at the end.

use client::Error;
use common::Code;
use indicatif::ProgressBar;
use std::fmt;
use std::io::ErrorKind;

/// Counts files that failed, and names each on standard error at once.
pub struct FileFailures {
    bar: ProgressBar,
    pub count: u64,
}

impl FileFailures {
    pub fn new(bar: ProgressBar) -> FileFailures {
        FileFailures { bar, count: 0 }
    }

    pub fn add(&mut self, what: impl fmt::Display) {
        self.count += 1;
        self.bar.suspend(|| eprintln!("cairn: {what}"));
    }

    /// Returns the result for one file, or prints its error and returns `None`.
    ///
    /// # Errors
    /// The error would affect all other files, too, so the command must end.
    pub fn ok_or_print<T>(&mut self, done: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
        match done {
            Ok(done) => Ok(Some(done)),
            Err(error) if affects_only_one_file(&error) => {
                self.add(format_args!("{error:#}"));
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Fails if any file has failed.
    pub fn into_result(self) -> anyhow::Result<()> {
        if self.count == 0 { Ok(()) } else { Err(AlreadyPrinted.into()) }
    }
}

/// Whether other files may succeed after this error.
fn affects_only_one_file(error: &anyhow::Error) -> bool {
    if error.is::<AlreadyPrinted>() {
        return false;
    }
    if let Some(error) = error.chain().find_map(|e| e.downcast_ref::<std::io::Error>()) {
        use ErrorKind::{BrokenPipe, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        return !matches!(error.kind(), BrokenPipe | QuotaExceeded | ReadOnlyFilesystem | StorageFull);
    }
    match error.chain().find_map(|e| e.downcast_ref::<Error>()) {
        Some(Error::Refused(refusal)) => {
            use Code::*;
            matches!(
                refusal.code,
                NotFound
                    | Exists
                    | NotADirectory
                    | IsADirectory
                    | NotEmpty
                    | BadName
                    | BadArgument
                    | NoSuchFileId
                    | NoSuchChunk
                    | ReadOnly
                    | HasSnapshots
                    | TooManyLinks
                    | NotYours
                    | BeyondEnd
            )
        }
        Some(Error::Unreadable { .. }) | None => true,
        Some(_) => false,
    }
}

/// Rewords a master's error in terms of the user's input. Keeps the numeric code, which scripts may match.
pub fn refusal(code: Code, why: impl fmt::Display) -> anyhow::Error {
    anyhow::anyhow!("{why} [{}]", code as u16)
}

/// Adds a troubleshooting hint if the error is a timeout of the masters.
pub fn with_remedy(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<Error>() {
        Some(Error::Unknown { .. }) => anyhow::anyhow!("{error:#}; `cairn admin health` says what to do"),
        _ => error,
    }
}

/// An error whose reasons were printed already.
#[derive(Debug, thiserror::Error)]
#[error("not everything was done")]
pub struct AlreadyPrinted;

/// The code of a refusal by the cluster, if it was one.
pub fn code_of(error: &anyhow::Error) -> Option<Code> {
    error.downcast_ref::<client::Error>().and_then(client::Error::code)
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::Context;
    use common::Refusal;
    use std::io;

    #[test]
    fn an_error_that_all_files_would_meet_ends_the_command() {
        let mut failures = FileFailures::new(ProgressBar::hidden());
        let mut keep =
            |error: anyhow::Error| failures.ok_or_print::<()>(Err(error).context("store a")).is_ok();
        assert!(keep(io::Error::from(ErrorKind::PermissionDenied).into()));
        assert!(!keep(io::Error::from(ErrorKind::StorageFull).into()));
        assert!(keep(Error::from(Refusal::new(Code::IsADirectory, "/a")).into()));
        assert!(!keep(Error::from(Refusal::new(Code::DiskFull, "/a")).into()));
        let late = Error::Unknown { action: "write".into(), ms: 30_000, last: String::new() };
        assert!(!keep(late.into()));
        assert!(keep(anyhow::anyhow!("a socket")));
        assert_eq!(failures.count, 3);
        assert!(failures.into_result().unwrap_err().is::<AlreadyPrinted>());
    }
}
