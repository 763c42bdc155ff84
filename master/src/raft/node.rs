//! How the log records a member of the group of masters.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Separates the address from the UUID of the data directory.
const SEPARATOR: char = '#';

/// A member of the group: its address, and its data directory once that is known. Both are one string in the
/// log, so that entries of earlier builds, which have only the address, can be read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftNode {
    pub addr: String,
    /// The UUID of the member's data directory. Earlier builds cannot read it, so it is recorded only when
    /// all masters can (`Feature::MasterDirectories`).
    pub directory: Option<u128>,
}

impl RaftNode {
    /// A member whose data directory is not known yet.
    pub fn new(addr: impl ToString) -> RaftNode {
        RaftNode { addr: addr.to_string(), directory: None }
    }
}

impl Serialize for RaftNode {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match self.directory {
            None => s.serialize_str(&self.addr),
            Some(directory) => s.collect_str(&format_args!("{}{SEPARATOR}{directory:032x}", self.addr)),
        }
    }
}

impl<'de> Deserialize<'de> for RaftNode {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<RaftNode, D::Error> {
        let text = String::deserialize(d)?;
        let Some((addr, directory)) = text.split_once(SEPARATOR) else { return Ok(RaftNode::new(text)) };
        let directory = u128::from_str_radix(directory, 16).map_err(serde::de::Error::custom)?;
        Ok(RaftNode { addr: addr.into(), directory: Some(directory) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{from_bytes, to_bytes};
    use openraft::BasicNode;

    #[test]
    fn members_without_a_directory_are_encoded_as_by_earlier_builds() {
        let old = to_bytes(&BasicNode::new("10.0.0.1:7000"));
        let node = RaftNode::new("10.0.0.1:7000");
        assert_eq!(from_bytes::<RaftNode>(&old), Some(node.clone()));
        assert_eq!(to_bytes(&node), old);
        let known = RaftNode { directory: Some(7), ..node };
        assert_eq!(from_bytes::<RaftNode>(&to_bytes(&known)), Some(known));
    }
}
