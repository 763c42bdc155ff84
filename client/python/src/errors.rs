//! Translates errors of the client library into `OSError`, which picks its subclass by the error number.

use client::{Code, Error};
use pyo3::PyErr;
use pyo3::exceptions::PyOSError;
use std::ffi::OsStr;

/// An `OSError` about a path.
pub fn os_error(errno: i32, text: impl ToString, path: &OsStr) -> PyErr {
    PyOSError::new_err((errno, text.to_string(), path.to_owned()))
}

/// The exception for an error of a request about this path.
pub fn exception(error: &Error, path: &OsStr) -> PyErr {
    os_error(errno(error), error, path)
}

fn errno(error: &Error) -> i32 {
    let code = match error {
        Error::Refused(refusal) => refusal.code,
        Error::Unknown { .. } => return libc::ETIMEDOUT,
        Error::Unexpected(_) | Error::Unreadable { .. } => return libc::EIO,
    };
    match code {
        Code::NotFound | Code::NoBucket => libc::ENOENT,
        Code::NoSuchFileId | Code::ConditionFailed => libc::ESTALE,
        Code::Exists => libc::EEXIST,
        Code::NotADirectory => libc::ENOTDIR,
        Code::IsADirectory => libc::EISDIR,
        Code::NotEmpty => libc::ENOTEMPTY,
        Code::BadName | Code::BadArgument => libc::EINVAL,
        Code::TooLong => libc::ENAMETOOLONG,
        Code::QuotaExceeded => libc::EDQUOT,
        Code::DiskFull | Code::MasterFull => libc::ENOSPC,
        Code::NotYours => libc::EPERM,
        Code::NoRight | Code::CredentialRemoved => libc::EACCES,
        Code::ReadOnly => libc::EROFS,
        Code::HasSnapshots => libc::EBUSY,
        _ => libc::EIO,
    }
}
