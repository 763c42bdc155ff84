//! Changes that programs have made, and that the masters do not have yet.

pub(crate) mod delegate_ahead;
pub(crate) mod new_contents;
pub(crate) mod new_file_attrs;
pub(crate) mod sender;
pub(crate) mod write_behind;
