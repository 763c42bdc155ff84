//! Races between programs on two machines.

use crate::rounds;
use crate::support::races::race;

#[test]
fn an_open_finds_the_end_although_an_earlier_length_was_just_seen() {
    race("open_after_stat", 1, &[]);
    race("open_after_stat", 1, &["--write-behind"]);
}

#[test]
fn a_follower_of_a_growing_file_reads_no_zeros() {
    race("follow", rounds(24).max(4), &[]);
}

#[test]
fn locks_and_changes_of_attributes_leave_what_was_written_through_a_mapping() {
    race("map_beside_attributes", rounds(9).max(2), &[]);
}

#[test]
#[ignore = "second tier: it takes long"]
fn a_mapping_leaves_what_others_write_to_the_same_page() {
    race("map_beside_writes", rounds(6).max(3), &[]);
    race("map_beside_writes", rounds(6).max(3), &["--strict"]);
}

#[test]
fn a_mapping_leaves_a_hole_that_begins_in_its_page() {
    race("map_beside_holes", 1, &[]);
}

#[test]
fn a_copy_to_the_end_leaves_what_was_written_through_a_mapping() {
    race("map_beside_copies", 1, &[]);
}

#[test]
fn many_asynchronous_writes_end_while_their_page_is_changed() {
    race("asynchronous_writes", 1, &[]);
}

#[test]
#[ignore = "second tier: it takes long"]
fn a_late_chmod_of_a_new_file_leaves_what_was_written_through_a_mapping() {
    race("set_mode_late", 1, &[]);
}

#[test]
fn all_programs_that_open_a_file_together_see_the_last_write() {
    race("open_together", rounds(9).max(2), &[]);
}
