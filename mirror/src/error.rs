//! Why a transfer, a rollback or a round has failed.

use common::Code;
use std::fmt::Display;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A cluster has refused a request, or has not answered.
    #[error(transparent)]
    Cluster(#[from] client::Error),
    /// A stream or a connection is damaged or cut.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// A stream or the state of a directory does not allow this. The text has the remedy.
    #[error("{0}")]
    Refused(String),
    #[error(
        "somebody else has changed it meanwhile, or the stream does not fit it ({0}); stop the programs that write to it, and \
         repeat the command, a transfer with --discard-changes"
    )]
    Disturbed(String),
    #[error("the stream differs from the one that was interrupted; the next attempt begins anew")]
    OtherStream,
    #[error("another process has taken over, or the copy was promoted")]
    TakenOver,
    #[error("another process has just changed its mirrors; try again")]
    ConcurrentChange,
    #[error("a snapshot of this transfer has been deleted, so it cannot be completed; send another one")]
    SnapshotDeleted,
    /// A task has ended because of an error that another one reports.
    #[error("an earlier step has failed")]
    Aborted,
    #[error(transparent)]
    Panicked(#[from] tokio::task::JoinError),
    /// What `ssh` or the program behind it has printed.
    #[error("{0}")]
    Remote(String),
    /// Another error, after the object or the step that it concerns.
    #[error("{0}: {1}")]
    At(String, Box<Error>),
}

#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("this is not a stream of `cairn send`: it begins with \"{}\"", .0.escape_ascii())]
    Foreign([u8; 8]),
    #[error("the stream has format {found}, and this build reads only format {known}: use a later build")]
    Version { found: u32, known: u32 },
    #[error("the stream ends early, after {0} good bytes")]
    Cut(u64),
    #[error("the stream is damaged after {0} good bytes: {1}")]
    Damaged(u64, &'static str),
    #[error("the stream has broken off: {0}")]
    Io(std::io::Error),
}

impl Error {
    /// The error without its objects and steps.
    pub fn reason(&self) -> &Error {
        if let Error::At(_, inner) = self { inner.reason() } else { self }
    }

    /// The code of a refusal by a cluster.
    pub fn code(&self) -> Option<Code> {
        if let Error::Cluster(error) = self.reason() { error.code() } else { None }
    }
}

pub(crate) trait At<T> {
    /// Names the object or the step that an error concerns.
    fn at<D: Display>(self, what: impl FnOnce() -> D) -> Result<T>;
}

impl<T, E: Into<Error>> At<T> for Result<T, E> {
    fn at<D: Display>(self, what: impl FnOnce() -> D) -> Result<T> {
        self.map_err(|error| Error::At(what().to_string(), Box::new(error.into())))
    }
}

pub(crate) fn refused(why: impl Into<String>) -> Error {
    Error::Refused(why.into())
}

/// Returns an error unless a condition holds. A format string stands for `Error::Refused`.
macro_rules! require {
    ($condition:expr, $text:literal $($arguments:tt)*) => {
        require!($condition, $crate::error::refused(format!($text $($arguments)*)))
    };
    ($condition:expr, $error:expr) => {
        if !$condition {
            return Err($error);
        }
    };
}
pub(crate) use require;
