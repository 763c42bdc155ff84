//! Tells the errors of the machine from the findings of a drill.

use std::fmt;

/// The machine lacks something that a drill needs, such as a tool or a right. As an error or as the context
/// of one, this gives the drill the verdict "could not run".
#[derive(Debug)]
pub struct CannotRun(pub String);

impl fmt::Display for CannotRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CannotRun {}
