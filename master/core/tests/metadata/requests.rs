//! The descriptions of requests.

use common::Code;
use common::limits::{NAME_BYTES_MAX, PATH_BYTES_MAX};
use common::wire::client_master::{Mutation, NameChange, Owner};
use master_core::describe_mutation;

#[test]
fn long_paths_names_and_targets_are_refused_before_they_reach_the_log() {
    let owner = Owner { uid: 0, gid: 0 };
    let symlink = |target| Mutation::Symlink { path: b"/a".to_vec(), target, parents: false, owner };
    let attribute = |name| Mutation::SetXattr { path: b"/a".to_vec(), name, value: None, there: None };
    let rename = |to| Mutation::ByUser {
        user: 1,
        change: NameChange::Rename { from: b"/a".to_vec(), to, replace: false },
    };
    type Make<'a> = &'a dyn Fn(Vec<u8>) -> Mutation;
    let cases: [(Make, usize); 3] =
        [(&symlink, PATH_BYTES_MAX), (&rename, PATH_BYTES_MAX), (&attribute, NAME_BYTES_MAX)];
    for (mutation, max) in cases {
        assert_eq!(describe_mutation(&mutation(vec![b'x'; max])).validation_error, None);
        let flaw =
            describe_mutation(&mutation(vec![b'x'; max + 1])).validation_error.expect("it is too long");
        assert!(flaw.code == Code::BadName && flaw.about.starts_with("xxx"), "{flaw}");
    }
}
