//! A directory without a trash does not take that of others away.

use super::*;
use common::Code;
use common::wire::path::entry_path;
use master_core::RULES;

fn with_results() -> Driver {
    let mut d = world(RULES);
    set_policy(&mut d, "/scratch/job/results", Policy { trash: Some(true), ..Policy::default() });
    put(&mut d, "/scratch/job/results/f");
    put(&mut d, "/scratch/other/d/f");
    d
}

#[test]
fn a_tree_goes_into_the_trash_if_any_of_its_directories_has_one() {
    for (path, refusal) in
        [("/scratch/job/results", None), ("/scratch/job", None), ("/scratch/other", Some(Code::NotInTrash))]
    {
        let mut d = with_results();
        done(&mut d, remove(path));
        expire(&mut d, 0, 100);
        assert_eq!(code(&d.mutate(undelete(path))), refusal, "{path}");
        assert_eq!(bytes(&d, "/scratch/job/results/f"), FILE_BYTES);
    }
}

#[test]
fn a_file_is_found_by_its_path_after_a_mount_has_deleted_its_tree_name_by_name() {
    let mut d = with_results();
    for (directory, name) in [("/scratch/job/results", "f"), ("/scratch/job", "results"), ("/scratch", "job")]
    {
        let path = entry_path(id(&d, directory), name.as_bytes());
        done(&mut d, remove(path));
    }
    expire(&mut d, 0, 100);
    done(&mut d, undelete("/scratch/job/results/f"));
    d.reread();
}

#[test]
fn the_old_contents_of_a_linked_file_go_into_the_trash_of_another_name() {
    let mut d = world(RULES);
    let old = put(&mut d, "/keep/f");
    done(&mut d, link("/keep/f", "/scratch/f"));
    put(&mut d, "/scratch/f");
    expire(&mut d, 0, 100);
    done(&mut d, Mutation::Undelete { path: "/keep/f".into(), to: "/old".into() });
    assert_eq!(shown_path(&d, old).unwrap(), "/old");
    assert_eq!(id(&d, "/keep/f"), id(&d, "/scratch/f"));
    d.reread();
}
