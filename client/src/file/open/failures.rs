//! Errors of writes that were reported as done. As on local file systems, each user of a file is told of one.
//! If it went only to the first who asks, one program could take it from another that has to know it.

use crate::{Error, Result};
use std::sync::Mutex;

/// The errors of a file that one of its users knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KnownErrors(u64);

impl KnownErrors {
    /// For a user who needs to know none.
    pub const ALL: KnownErrors = KnownErrors(u64::MAX);
}

/// The errors of a file.
#[derive(Default)]
pub(super) struct Failures(Mutex<State>);

#[derive(Default)]
struct State {
    /// Number of errors so far.
    count: u64,
    last: Option<Error>,
    /// Whether a user was told of the last one.
    is_told: bool,
    /// What `OpenFile::sync` has returned.
    by_sync: KnownErrors,
}

impl Failures {
    /// Records an error. Until somebody was told of it, those that follow belong to it.
    pub fn add(&self, error: Error) {
        let mut state = self.0.lock().expect("never poisoned");
        if state.last.is_none() || state.is_told {
            state.count += 1;
            (state.last, state.is_told) = (Some(error), false);
        }
    }

    /// Returns the last error, unless it is known.
    pub fn since(&self, known: KnownErrors) -> Result<()> {
        let mut state = self.0.lock().expect("never poisoned");
        match &state.last {
            Some(error) if known.0 < state.count => {
                let error = error.clone();
                state.is_told = true;
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// The same, but nobody counts as told.
    pub fn peek(&self, known: KnownErrors) -> Option<Error> {
        let state = self.0.lock().expect("never poisoned");
        state.last.clone().filter(|_| known.0 < state.count)
    }

    /// Whether there are other errors than these.
    pub fn has_new(&self, known: KnownErrors) -> bool {
        known.0 < self.0.lock().expect("never poisoned").count
    }

    /// The errors that somebody was told of. A new user is told of the others, too.
    pub fn told(&self) -> KnownErrors {
        let state = self.0.lock().expect("never poisoned");
        KnownErrors(state.count - u64::from(state.last.is_some() && !state.is_told))
    }

    /// What `take` has returned.
    pub fn taken(&self) -> KnownErrors {
        self.0.lock().expect("never poisoned").by_sync
    }

    /// Returns the last error once.
    pub fn take(&self) -> Result<()> {
        let taken = self.since(self.taken());
        if taken.is_err() {
            let told = self.told();
            self.0.lock().expect("never poisoned").by_sync = told;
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
        let failures = Failures::default();
        let (mut one, other) = (failures.told(), failures.told());
        failures.add(error(Code::QuotaExceeded));
        failures.add(error(Code::NoServers));
        let new = failures.told();
        assert_eq!(
            failures.since(one).unwrap_err().code(),
            Some(Code::QuotaExceeded),
            "the first is the cause"
        );
        one = failures.told();
        failures.since(one).unwrap();
        failures.since(other).unwrap_err();
        failures.since(new).unwrap_err();
        failures.since(failures.told()).unwrap();
        failures.take().unwrap_err();
        failures.take().unwrap();
        failures.add(error(Code::NoServers));
        assert_eq!(failures.since(one).unwrap_err().code(), Some(Code::NoServers));
        failures.since(KnownErrors::ALL).unwrap();
    }
}
