//! Sends snapshots to files and to other clusters, and keeps a mirror up to date. This crate is a client like
//! any other: the masters only compare snapshots, and keep its records.
//!
//! [`send`] turns the difference of two snapshots into a [`Stream`], and [`receive`] applies one. A [`Pair`] of
//! sites does both in rounds. `docs/design/mirror.md` has the reasons, and `mirror/STREAM.md` the format.

mod decisions;
mod directory;
mod frames;
mod manifest;
mod pair;
mod pipeline;
mod receive;
mod record;
mod send;
mod sites;
mod stream;

pub use decisions::start::resume_point;
pub use directory::Directory;
pub use frames::{FrameError, FrameReader, FrameWriter};
pub use pair::{Mismatch, Pair, Round, Verified};
pub use receive::{ReceiveOptions, Received, end_mirror, promote, receive, roll_back};
pub use record::{Extent, Header, Record, ResumePoint};
pub use send::send;
pub use sites::{Permissions, Site, Ssh, serve};
pub use stream::{Progress, Stream};
