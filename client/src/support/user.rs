//! The user for whom a task works. The users of one client take turns at its windows.

use client_core::store_window::User;

tokio::task_local! {
    static USER: User;
}

/// Runs all steps of `call` for a user. Any number will do that tells the users of this client apart.
pub fn for_user<F: Future>(user: u64, call: F) -> impl Future<Output = F::Output> {
    USER.scope(User(user), call)
}

/// Keeps the present user for `work`, which will run as a task of its own.
pub(crate) fn for_same_user<F: Future>(work: F) -> impl Future<Output = F::Output> {
    USER.scope(current_user(), work)
}

pub(crate) fn current_user() -> User {
    USER.try_with(|user| *user).unwrap_or_default()
}
