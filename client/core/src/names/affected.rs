//! Derives from a mutation which cache entries it affects.

use super::NameIn;
use common::FileId;
use common::wire::client_master::{Mutation, NameChange};
use common::wire::path::Route;

/// The names and inodes that a mutation affects, as far as the request shows. Lookups of these bypass the
/// cache while the mutation is in flight. The masters' reply lists any further effects.
pub fn affected_entries(mutation: &Mutation) -> (Vec<NameIn>, Vec<FileId>) {
    let mut names = vec![];
    let mut inodes = vec![];
    let mut path = |path: &[u8]| {
        if let Ok(Route { from, names: its }) = Route::of(path) {
            match its[..] {
                [] => inodes.push(from),
                [name] => names.push((from, name.to_vec())),
                _ => {}
            }
        }
    };

    match mutation.unconditional() {
        Mutation::Mkdir { path: at, .. }
        | Mutation::Create { path: at, .. }
        | Mutation::Publish { path: at, .. }
        | Mutation::SetAttr { path: at, .. }
        | Mutation::SetXattr { path: at, .. }
        | Mutation::Unlink { path: at, .. }
        | Mutation::MakeSpecial { path: at, .. }
        | Mutation::Symlink { path: at, .. }
        | Mutation::ByUser { change: NameChange::Unlink { path: at, .. }, .. } => path(at),
        Mutation::Rename { from: a, to: b, .. }
        | Mutation::Replace { from: a, to: b }
        | Mutation::Link { from: a, to: b }
        | Mutation::Exchange { a, b }
        | Mutation::ByUser {
            change: NameChange::Rename { from: a, to: b, .. } | NameChange::Exchange { a, b },
            ..
        } => [a, b].into_iter().for_each(|at| path(at)),
        Mutation::AddChunk { file, .. }
        | Mutation::AddHole { file, .. }
        | Mutation::FillHole { file, .. }
        | Mutation::Punch { file, .. }
        | Mutation::Truncate { file, .. }
        | Mutation::Extend { file, .. }
        | Mutation::Overwriting { file, .. }
        | Mutation::BeginWrite { file, .. }
        | Mutation::Empty { file, .. } => inodes.push(*file),
        Mutation::ReportWrites { files } => inodes.extend(files.iter().map(|report| report.file)),
        _ => {}
    }
    (names, inodes)
}
