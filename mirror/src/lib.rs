//! Sends snapshots to files and to other clusters, and keeps a mirror up to date. This crate is a client like
//! any other: the masters only compare snapshots, and keep its records.
//!
//! [`send`] turns the difference of two snapshots into a [`Stream`], and [`receive`] applies one. A [`Pair`] of
//! sites does both in rounds. `docs/design/mirror.md` has the reasons, and `mirror/STREAM.md` the format.

mod decisions;
mod directory;
mod error;
mod frames;
mod manifest;
mod pair;
mod pipeline;
mod receive;
mod record;
mod send;
mod sites;
mod stream;

pub use decisions::chain::Chain;
pub use decisions::start::{is_diverged, resume_point};
pub use directory::{Directory, Tell};
pub use error::{Error, FrameError, Result};
pub use frames::{FrameReader, FrameWriter};
pub use pair::{Mismatch, Pair, Round, Verified};
pub use receive::endings::{end_mirror, promote, require_reached, roll_back};
pub use receive::{Outcome, ReceiveOptions, Received, receive};
pub use record::{Extent, Header, Record, ResumePoint};
pub use send::{holding, send};
pub use sites::{Permissions, Site, Ssh, serve};
pub use stream::{Progress, Stream};
