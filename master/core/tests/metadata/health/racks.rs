//! Labels whose replicas have to share racks.

use super::problems::{codes, named, without};
use crate::driver::{CAPACITY, Driver, create};
use common::wire::client_master::{ExpectedKind, Mutation, Policy};
use common::wire::space::ColdPolicy;
use common::{ServerId, StoreId};
use master_core::Command;

/// Three servers in three racks, and servers with the label `hdd` in these racks. `/d/e` is a directory.
fn with_hard_disks(racks: &[&str]) -> Driver {
    let mut d = Driver::new();
    d.servers(&[&["r1", "r2", "r3"], racks].concat(), |_| 0);
    for store in (4..).take(racks.len()).map(StoreId) {
        d.apply(Command::StoreLabel { store, label: "hdd".into() });
    }
    d.mutate(create("/d/e/f", false));
    d
}

fn set_policy(d: &mut Driver, path: &str, label: Option<&str>, replication: u8) {
    let policy =
        Policy { label: label.map(String::from), replication: Some(replication), ..Policy::default() };
    d.mutate(Mutation::SetPolicy { path: path.into(), policy });
}

#[test]
fn a_label_in_one_rack_is_reported_while_a_directory_wants_several_replicas_there() {
    for is_cold in [false, true] {
        let mut d = with_hard_disks(&["r1"; 3]);
        set_policy(&mut d, "/d", (!is_cold).then_some("hdd"), 1);
        let policy = is_cold.then(|| ColdPolicy { label: "hdd".into(), unchanged_ms: 1000 });
        d.mutate(Mutation::SetColdPolicy { path: b"/d".into(), policy });
        assert_eq!(codes(&d, &without(&[])), [""; 0]);
        set_policy(&mut d, "/d/e", None, 2);
        assert_eq!(named(&d, &without(&[]), "RACKS_FEW").items, ["label hdd: r1"]);
        d.mutate(Mutation::Unlink { path: b"/d".into(), recursive: true, only: ExpectedKind::Anything });
        assert_eq!(codes(&d, &without(&[])), [""; 0]);
    }
}

#[test]
fn a_label_is_reported_if_one_of_its_racks_is_full_or_drained() {
    let mut d = with_hard_disks(&["r1", "r1", "r2", "r3"]);
    set_policy(&mut d, "/d", Some("hdd"), 3);
    assert_eq!(codes(&d, &without(&[])), [""; 0]);
    d.apply(Command::Usage { stores: vec![(StoreId(7), CAPACITY, CAPACITY)] });
    assert_eq!(named(&d, &without(&[]), "RACK_FULL").items, ["label hdd: r3"]);
    d.mutate(Mutation::Drain { server: ServerId(7), on: true });
    assert_eq!(named(&d, &without(&[]), "RACKS_FEW").items, ["label hdd: r1, r2"]);
}
