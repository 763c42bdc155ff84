//! The errors of S3, and which of them an error of the cluster becomes.
//!
//! A status of 500 or more promises that nothing was stored: clients repeat such requests, also conditional
//! ones. So errors of mutations go through `Error::from_mutation`; `From` is only for queries and for staging
//! data.

use crate::http::xml::Xml;
use client::Code;
use hyper::StatusCode;

pub type Result<T> = std::result::Result<T, Error>;

macro_rules! kinds {
    ($($status:literal: $($name:ident),+;)*) => {
        /// The code of an error, by its name in S3.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind { $($($name,)+)* }

        impl Kind {
            pub fn name(self) -> &'static str {
                match self { $($(Kind::$name => stringify!($name),)+)* }
            }

            pub fn status(self) -> StatusCode {
                let number = match self { $($(Kind::$name)|+ => $status,)* };
                StatusCode::from_u16(number).expect("the table has valid numbers")
            }
        }
    };
}

kinds! {
    400: AuthorizationHeaderMalformed, AuthorizationQueryParametersError, BadDigest, EntityTooLarge,
        EntityTooSmall, IncompleteBody, InvalidArgument, InvalidBucketName, InvalidDigest, InvalidPart,
        InvalidPartOrder, InvalidPolicyDocument, InvalidRequest, InvalidStorageClass, InvalidTag, InvalidURI,
        KeyTooLongError, MalformedPOSTRequest, MalformedXML, MaxPostPreDataLengthExceededError, MetadataTooLarge,
        XAmzContentSHA256Mismatch;
    403: AccessDenied, AccessForbidden, InvalidAccessKeyId, QuotaExceeded, RequestTimeTooSkewed,
        SignatureDoesNotMatch;
    404: NoSuchBucket, NoSuchBucketPolicy, NoSuchCORSConfiguration, NoSuchKey, NoSuchLifecycleConfiguration,
        NoSuchObjectLockConfiguration, NoSuchPublicAccessBlockConfiguration, NoSuchTagSet, NoSuchUpload,
        NoSuchVersion, NoSuchWebsiteConfiguration, ObjectLockConfigurationNotFoundError,
        OwnershipControlsNotFoundError, ReplicationConfigurationNotFoundError,
        ServerSideEncryptionConfigurationNotFoundError;
    405: MethodNotAllowed;
    409: BucketAlreadyOwnedByYou, BucketNotEmpty, ConditionalRequestConflict;
    411: MissingContentLength;
    412: PreconditionFailed;
    416: InvalidPartNumber, InvalidRange;
    // `NoAnswer` is never sent: the connection ends instead.
    500: InternalError, NoAnswer;
    501: NotImplemented;
    503: ServiceUnavailable, SlowDown;
    507: InsufficientStorage;
}

impl Kind {
    pub fn because(self, message: impl Into<String>) -> Error {
        Error { kind: self, message: message.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {message}", kind.name())]
pub struct Error {
    pub kind: Kind,
    pub message: String,
}

impl Error {
    /// The error of a request to the masters that may have changed something.
    pub fn from_mutation(error: client::Error) -> Error {
        // These refusals occur before any key changes. Others, such as `OutsideWindow`, say nothing about
        // earlier attempts of the request.
        let has_changed_nothing =
            matches!(error.code(), Some(Code::NoServers | Code::DiskFull | Code::MasterFull));
        let error = Error::from(error);
        if has_changed_nothing { error } else { error.after_partial_write() }
    }

    /// Turns a server error into `NoAnswer`, for a request that may have been executed in part.
    pub fn after_partial_write(self) -> Error {
        if self.kind.status().is_server_error() { Kind::NoAnswer.because(self.message) } else { self }
    }

    pub fn no_such_key(key: &str) -> Error {
        Kind::NoSuchKey.because(format!("there is no object {key:?}"))
    }

    pub fn xml(&self, request_id: &str) -> Xml {
        let mut xml = Xml::without_namespace("Error");
        xml.text("Code", self.kind.name()).text("Message", &self.message).text("RequestId", request_id);
        xml
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Error {
        let refusal = match error {
            client::Error::Refused(refusal) => refusal,
            client::Error::Unexpected(_) => return Kind::InternalError.because(error.to_string()),
            _ => return Kind::ServiceUnavailable.because(error.to_string()),
        };
        let kind = match refusal.code {
            Code::NoBucket => Kind::NoSuchBucket,
            Code::NotFound => Kind::NoSuchKey,
            Code::NoUpload => Kind::NoSuchUpload,
            Code::ConditionFailed => Kind::PreconditionFailed,
            Code::Exists => {
                let rule = "it is a symlink or special file, which only a put without a condition replaces";
                return Kind::InvalidRequest.because(format!("{refusal}; {rule}"));
            }
            Code::NotADirectory | Code::IsADirectory => {
                let rule = "a file and a directory cannot have the same name, so delete the other one first";
                return Kind::InvalidRequest.because(format!("{refusal}; {rule}"));
            }
            Code::BadName | Code::BadArgument | Code::ReadOnly => Kind::InvalidArgument,
            Code::HasSnapshots | Code::NotEmpty => Kind::InvalidRequest,
            Code::TooLong => Kind::KeyTooLongError,
            Code::AttributesTooBig => Kind::MetadataTooLarge,
            Code::NoRight | Code::NotYours | Code::CredentialRemoved => Kind::AccessDenied,
            Code::QuotaExceeded => Kind::QuotaExceeded,
            Code::DiskFull | Code::MasterFull => Kind::InsufficientStorage,
            // The masters also send `NoServers` for full stores, but the client library converts that case to
            // `DiskFull`.
            Code::NoServers => Kind::ServiceUnavailable,
            Code::Busy => Kind::SlowDown,
            Code::Corrupt | Code::Lost => Kind::InternalError,
            _ => Kind::ServiceUnavailable,
        };
        kind.because(refusal.to_string())
    }
}

/// The error for an unsupported feature. `what` names the feature, optionally followed by an alternative.
pub fn not_implemented(what: &str) -> Error {
    Kind::NotImplemented.because(format!("Cairn does not support {what}"))
}

/// Whether the error means that the key has no object, including a file where a directory is expected or vice
/// versa.
pub fn is_missing(error: &client::Error) -> bool {
    matches!(error.code(), Some(Code::NotFound | Code::NotADirectory | Code::IsADirectory))
}

/// The beginning of a client's text, in quotes, for a message.
pub fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(100).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_whose_outcome_is_unknown_gets_no_answer() {
        let late = client::Error::Unknown { action: "put".into(), ms: 1, last: String::new() };
        assert_eq!(Error::from(late.clone()).kind, Kind::ServiceUnavailable);
        assert_eq!(Error::from_mutation(late).kind, Kind::NoAnswer);
        assert_eq!(Error::from_mutation(client::Error::Unexpected("put")).kind, Kind::NoAnswer);
        for code in Code::ALL {
            let kind = Error::from_mutation((*code).into()).kind;
            let is_allowed =
                matches!(kind, Kind::NoAnswer | Kind::InsufficientStorage) || *code == Code::NoServers;
            assert!(kind.status().is_client_error() || is_allowed, "{code:?}");
        }
        assert_eq!(Error::from_mutation(Code::MasterFull.into()).after_partial_write().kind, Kind::NoAnswer);
    }

    #[test]
    fn missing_servers_get_a_status_that_clients_repeat_and_missing_space_does_not() {
        for (code, status) in [(Code::NoServers, 503), (Code::DiskFull, 507), (Code::MasterFull, 507)] {
            let error = client::Error::from(code);
            assert_eq!(Error::from(error.clone()).kind.status(), status, "{code:?}");
            let error = Error::from_mutation(error);
            assert_eq!(error.kind.status(), status, "{code:?}");
            assert_eq!(error.after_partial_write().kind, Kind::NoAnswer);
        }
    }
}
