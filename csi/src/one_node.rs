//! `ReadWriteOnce`: which node may use a volume. The controller writes that into the volume's Secret, and the
//! kubelet passes the Secret to `node` before each pod starts. Later builds must understand the entry.

use crate::credential;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};

/// The Secret's key for the assignment. Volumes for many nodes have none.
pub const ASSIGNMENT_ENTRY: &str = "one-node.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAssignment {
    /// The node that has, or last had, the volume; empty if none had it.
    pub node: String,
    /// Whether pods may start on `node`. The controller clears this flag before listing pods, so that the
    /// list cannot miss a starting pod.
    pub is_open: bool,
    /// Whether pods that only read may run anywhere, since the volume also has `ReadOnlyMany`.
    pub admits_readers: bool,
}

impl NodeAssignment {
    /// An entry that cannot be read admits no pod, until the controller has replaced it.
    pub fn parse(entry: &[u8]) -> NodeAssignment {
        serde_json::from_slice(entry).unwrap_or_default()
    }

    pub fn of(secret: &Secret) -> Option<NodeAssignment> {
        credential::entry(secret, ASSIGNMENT_ENTRY).map(NodeAssignment::parse)
    }

    pub fn put_into(&self, secret: &mut Secret) {
        let text = serde_json::to_vec(self).expect("it has only text and flags");
        secret.data.get_or_insert_default().insert(ASSIGNMENT_ENTRY.into(), ByteString(text));
    }

    /// The reason why a pod on this node may not use the volume yet, if any.
    pub fn reason_to_wait(&self, node: &str, only_reads: bool) -> Option<String> {
        let other = &self.node;
        match self.is_open && other == node || self.admits_readers && only_reads {
            true => None,
            false if !self.is_open => Some(
                "the volume is ReadWriteOnce, and the driver's controller has not given it to a node yet"
                    .into(),
            ),
            false => Some(format!(
                "the volume is ReadWriteOnce, and node {other} has it until its pods there are gone. Give a Deployment the \
                 strategy Recreate, or use ReadWriteMany"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_node_gets_a_volume_and_only_while_that_is_open() {
        let admits = |text: &str| {
            let assignment = NodeAssignment::parse(text.as_bytes());
            [("a", false), ("b", false), ("b", true)]
                .map(|(node, reads)| assignment.reason_to_wait(node, reads).is_none())
        };
        assert_eq!(admits(r#"{"node":"a","is_open":true,"admits_readers":false}"#), [true, false, false]);
        assert_eq!(admits(r#"{"node":"a","is_open":false,"admits_readers":true}"#), [false, false, true]);
        assert_eq!(admits("{"), [false; 3]);
    }
}
