//! Translates refusals and failures into error numbers for programs.

use crate::kernel::process::is_killed;
use client::Error;
use common::Code;
use common::frozen_text::Subcode;

pub type Outcome<T> = Result<T, Errno>;

/// The error number that a program gets. It is a type of this crate so that `?` converts the client's errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Errno(pub i32);

macro_rules! errnos {
    ($($name:ident)*) => { impl Errno { $(pub const $name: Errno = Errno(libc::$name);)* } };
}

errnos! {
    EACCES EAGAIN EBADF EBUSY EDEADLK EDQUOT EEXIST EFBIG EINTR EINVAL EIO EISDIR EMLINK ENAMETOOLONG ENODATA
    ENOENT ENOLCK ENOMEM ENOSPC ENOTDIR ENOTEMPTY ENXIO EOPNOTSUPP EPERM ERANGE EROFS ESTALE EXDEV
}

impl From<Errno> for fuser::Errno {
    fn from(errno: Errno) -> fuser::Errno {
        fuser::Errno::from_i32(errno.0)
    }
}

impl Errno {
    /// Logs the refusal behind this error number, which is all that a program sees.
    pub fn caused_by(self, error: &Error) -> Errno {
        tracing::debug!(%error, errno = self.0, "a request was refused");
        self
    }

    fn io_error(error: &Error) -> Errno {
        if !is_killed() {
            tracing::warn!(%error, "reported an I/O error to a program");
        }
        Errno::EIO
    }
}

impl From<Error> for Errno {
    fn from(error: Error) -> Errno {
        let Error::Refused(refusal) = &error else { return Errno::io_error(&error) };

        let errno = match refusal.code {
            Code::NotFound | Code::NotInTrash => Errno::ENOENT,
            Code::NoSuchFileId => Errno::ESTALE,
            Code::Exists => Errno::EEXIST,
            Code::NotADirectory => Errno::ENOTDIR,
            Code::IsADirectory => Errno::EISDIR,
            Code::NotEmpty => Errno::ENOTEMPTY,
            Code::BadName | Code::BadArgument => Errno::EINVAL,
            // `EXDEV` makes programs such as `mv` fall back to a copy.
            Code::QuotaExceeded if refusal.subcode() == Some(Subcode::SeparateQuotas) => Errno::EXDEV,
            Code::QuotaExceeded => Errno::EDQUOT,
            Code::NotYours => Errno::EPERM,
            Code::NoRight => Errno::EACCES,
            Code::CredentialRemoved => {
                tracing::warn!(%error, "this mount has no access any more");
                Errno::EACCES
            }
            Code::ReadOnly => Errno::EROFS,
            Code::HasSnapshots => Errno::EBUSY,
            Code::TooManyLinks => Errno::EMLINK,
            Code::NoSuchAttribute => Errno::ENODATA,
            Code::Locked => Errno::EAGAIN,
            Code::TooManyLocks => Errno::ENOLCK,
            Code::AttributesTooBig | Code::DiskFull | Code::MasterFull => Errno::ENOSPC,
            _ => Errno::io_error(&error),
        };
        errno.caused_by(&error)
    }
}
