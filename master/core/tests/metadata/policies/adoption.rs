//! Existing files get the policy of their directory.

use super::*;
use crate::driver::create;
use common::wire::space::{ADOPTED_CHUNKS_MAX, PolicySurvey, SurveyPage};
use master_core::{RULES, survey_policies};

const PAGE_STEPS: usize = 20;

fn survey(d: &Driver, proposed: Option<Policy>, from: FileId) -> SurveyPage {
    survey_policies(
        d.state.contents(),
        &PolicySurvey { directory: id(d, "/scratch"), proposed, from },
        0,
        PAGE_STEPS,
    )
    .unwrap()
}

/// Changes the replication of `/scratch`, and returns the files that adopt it.
fn adopt(d: &mut Driver, replicas: u8) -> Vec<FileId> {
    set_policy(d, "/scratch", replication(replicas));
    let files = survey(d, None, FileId(0)).files;
    done(d, Mutation::AdoptPolicy { files: files.clone(), first: 0 });
    files
}

#[test]
fn a_wish_for_replicas_that_do_not_exist_can_be_taken_back() {
    let mut d = world(RULES);
    let chunks = ["/scratch/single", "/scratch/linked", "/scratch/kept"].map(|path| put(&mut d, path));
    done(&mut d, link("/scratch/linked", "/scratch/second"));
    done(&mut d, link("/scratch/kept", "/keep/kept"));
    adopt(&mut d, 3);
    assert_eq!(chunks.map(|handle| wish(&d, handle)), [3; 3]);
    adopt(&mut d, 1);
    assert_eq!(chunks.map(|handle| wish(&d, handle)), [1, 1, 3]);
    assert_eq!(adopt(&mut d, 1), []);
    let new = put(&mut d, "/scratch/linked");
    assert_eq!(wish(&d, new), 1);
}

#[test]
fn a_survey_finds_a_file_whose_adoption_was_interrupted() {
    let mut d = world(RULES);
    done(&mut d, create("/scratch/f", true));
    let file = id(&d, "/scratch/f");
    for index in 1..=ADOPTED_CHUNKS_MAX {
        done(&mut d, Mutation::AddChunk { file, index, declare: Some(1), near: String::new() });
    }
    assert_eq!([adopt(&mut d, 2), adopt(&mut d, 2)], [[file]; 2]);
    done(&mut d, Mutation::AdoptPolicy { files: vec![file], first: ADOPTED_CHUNKS_MAX });
    assert_eq!(adopt(&mut d, 2), []);
}

#[test]
fn a_survey_counts_the_space_that_a_proposed_policy_needs() {
    let mut d = world(RULES);
    set_policy(&mut d, "/scratch/own", replication(1));
    for path in ["/scratch/f", "/scratch/own/f", "/keep/f"] {
        put(&mut d, path);
    }
    done(&mut d, link("/scratch/f", "/scratch/g"));
    let page = survey(&d, Some(replication(5)), FileId(0));
    assert_eq!((page.names, page.files), (3, vec![id(&d, "/scratch/f")]));
    assert_eq!(page.growth[0].needed_bytes, 2 * FILE_BYTES, "there are three servers");
    assert_eq!(page.growth[0].servers.iter().filter(|room| room.eligible_bytes > 0).count(), 2);
    assert_eq!(survey(&d, None, FileId(0)).growth, []);
}

#[test]
fn no_rename_hides_a_file_between_the_pages_of_a_survey() {
    let mut d = world(RULES);
    put(&mut d, "/scratch/a/first");
    done(&mut d, mkdir(&format!("/scratch{}", "/d".repeat(PAGE_STEPS))));
    put(&mut d, "/scratch/z/last");
    put(&mut d, "/keep/outside");
    set_policy(&mut d, "/scratch", replication(2));
    let first = survey(&d, None, FileId(0));
    done(&mut d, rename("/scratch/z/last", "/scratch/a/last"));
    let second = survey(&d, None, first.next.unwrap());
    assert_eq!([first.files, second.files], [[id(&d, "/scratch/a/first")], [id(&d, "/scratch/a/last")]]);
    assert_eq!((first.names + second.names, second.next), (2, None));
}
