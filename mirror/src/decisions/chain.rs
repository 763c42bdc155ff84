//! Decides whether one directory can receive several streams in their order.

use crate::error::{Result, require};
use crate::record::{Header, shown};
use common::wire::client_master::snapshots::StreamPosition;

/// The streams so far. The first one may build on any snapshot.
#[derive(Default)]
pub struct Chain {
    last: Option<Header>,
}

impl Chain {
    /// Fails unless this stream builds on the one before it, or repeats that.
    pub fn add(&mut self, header: &Header) -> Result<()> {
        let Some(last) = self.last.replace(header.clone()).filter(|last| last.goal != header.goal) else {
            return Ok(());
        };

        let [name, base, before] =
            [&header.goal_name, &header.base_name, &last.goal_name].map(|name| shown(name));
        require!(
            header.base.is_some(),
            "{name} is a full stream, and cannot follow {before}; a chain is one full stream with the differences that were \
             sent after it, and a restore needs only the newest chain"
        );
        require!(
            header.base == Some(last.goal) || base != before,
            "{name} builds on another snapshot named {base} than the stream before it has. A stream is missing, or the \
             masters were restored in between; then make a full stream"
        );
        require!(
            header.base == Some(last.goal),
            "{name} builds on {base}, but follows {before}; a stream is missing, or they are out of order"
        );
        require!(
            header.position == StreamPosition::default(),
            "{name} was sent with --resume, and lacks the data before that position; send it whole"
        );
        Ok(())
    }
}
