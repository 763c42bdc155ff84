//! Deferred errors of writes that have already returned success. As on local file systems, every handle of
//! the file gets each error. If only the first caller got it, one program could consume an error that another
//! program needs.

use crate::{Error, Result};
use std::sync::Mutex;

/// A cursor into a file's deferred write errors: how many of them a handle has already seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KnownErrors(u64);

impl KnownErrors {
    /// A cursor past all errors, for a handle that is not interested in them.
    pub const ALL: KnownErrors = KnownErrors(u64::MAX);
}

#[derive(Default)]
pub(super) struct WriteErrors(Mutex<ErrorState>);

#[derive(Default)]
struct ErrorState {
    count: u64,
    last: Option<Error>,
    is_delivered: bool,
    returned_by_sync: KnownErrors,
}

impl WriteErrors {
    /// Records an error, unless an earlier error, its likely cause, is still undelivered.
    pub fn add(&self, error: Error) {
        let mut state = self.0.lock().expect("never poisoned");
        if state.last.is_none() || state.is_delivered {
            state.count += 1;
            state.last = Some(error);
            state.is_delivered = false;
        }
    }

    /// Returns the last error and marks it as delivered, unless `known` covers it.
    pub fn check_since(&self, known: KnownErrors) -> Result<()> {
        let mut state = self.0.lock().expect("never poisoned");
        match &state.last {
            Some(error) if known.0 < state.count => {
                let error = error.clone();
                state.is_delivered = true;
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// Like `check_since`, without marking the error as delivered.
    pub fn peek(&self, known: KnownErrors) -> Option<Error> {
        let state = self.0.lock().expect("never poisoned");
        state.last.clone().filter(|_| known.0 < state.count)
    }

    /// Whether an error has occurred after `known`.
    pub fn has_new(&self, known: KnownErrors) -> bool {
        known.0 < self.0.lock().expect("never poisoned").count
    }

    /// The cursor after all delivered errors. A new handle starts here, and so gets any undelivered error.
    pub fn delivered_cursor(&self) -> KnownErrors {
        let state = self.0.lock().expect("never poisoned");
        KnownErrors(state.count - u64::from(state.last.is_some() && !state.is_delivered))
    }

    /// The cursor after the errors that `take` has returned.
    pub fn taken_cursor(&self) -> KnownErrors {
        self.0.lock().expect("never poisoned").returned_by_sync
    }

    /// Returns the last error once.
    pub fn take(&self) -> Result<()> {
        let taken = self.check_since(self.taken_cursor());
        if taken.is_err() {
            let delivered = self.delivered_cursor();
            self.0.lock().expect("never poisoned").returned_by_sync = delivered;
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{Code, Refusal};

    fn error(code: Code) -> Error {
        Error::Refused(Refusal::from(code))
    }

    #[test]
    fn each_user_is_told_of_an_error_once() {
        let failures = WriteErrors::default();
        let mut one = failures.delivered_cursor();
        let other = failures.delivered_cursor();

        failures.add(error(Code::QuotaExceeded));
        failures.add(error(Code::NoServers));
        let new = failures.delivered_cursor();
        assert_eq!(
            failures.check_since(one).unwrap_err().code(),
            Some(Code::QuotaExceeded),
            "the first is the cause"
        );

        one = failures.delivered_cursor();
        failures.check_since(one).unwrap();
        failures.check_since(other).unwrap_err();
        failures.check_since(new).unwrap_err();
        failures.check_since(failures.delivered_cursor()).unwrap();

        failures.take().unwrap_err();
        failures.take().unwrap();
        failures.add(error(Code::NoServers));
        assert_eq!(failures.check_since(one).unwrap_err().code(), Some(Code::NoServers));
        failures.check_since(KnownErrors::ALL).unwrap();
    }
}
