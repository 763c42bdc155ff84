//! The pauses between the attempts of a request.

use std::time::Duration;

/// Pause between two attempts: the first, and the maximum.
pub(crate) const RETRY: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));
