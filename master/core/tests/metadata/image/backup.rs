//! A backup decodes to the state that was encoded, and is refused if a part is missing or damaged.

use crate::driver::{Driver, create, image};
use common::ClusterId;
use master_core::Metadata;
use master_core::backup::{self, BackupHeader, InvalidBackup};

fn read(bytes: &[u8]) -> Result<(BackupHeader, Metadata), InvalidBackup> {
    let mut rest = bytes;
    let mut next = |len: usize| {
        let (now, later) = rest.split_at(len.min(rest.len()));
        rest = later;
        Ok(now.to_vec())
    };
    backup::decode(&mut next)
}

fn verify(bytes: &[u8]) -> Result<BackupHeader, InvalidBackup> {
    let mut rest = bytes;
    let mut next = |len: usize| {
        let (now, later) = rest.split_at(len.min(rest.len()));
        rest = later;
        Ok(now.to_vec())
    };
    backup::verify(&mut next)
}

#[test]
fn a_backup_decodes_to_the_same_state_or_is_refused() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    (0..200).for_each(|n| drop(d.mutate(create(&format!("/f{n}"), true))));
    let description = BackupHeader {
        cluster: ClusterId(7),
        taken_ns: 5,
        term: 3,
        log_index: 900,
        masters: vec![(1, "a:1".into())],
        build: "0.1.0".into(),
    };
    let mut good = vec![];
    let Ok::<_, !>(()) = description.encode(&d.state, |bytes| {
        good.extend_from_slice(bytes);
        Ok(())
    });
    let (read_back, state) = read(&good).unwrap();
    assert_eq!(read_back, description);
    assert_eq!(image(&state), image(&d.state));
    assert_eq!(verify(&good).unwrap(), description);

    for len in (0..good.len()).step_by(61) {
        assert!(
            read(&good[..len]).is_err() && verify(&good[..len]).is_err(),
            "{len} of {} bytes",
            good.len()
        );
    }
    let mut bytes = good.clone();
    for at in (0..good.len()).step_by(61) {
        bytes[at] ^= 1 << (at % 8);
        assert!(read(&bytes).is_err() && verify(&bytes).is_err(), "byte {at}");
        bytes[at] = good[at];
    }
    assert_eq!(verify(b"PK\x03\x04 something else").unwrap_err(), InvalidBackup::NotABackup);
    bytes[7] = b'2';
    assert_eq!(verify(&bytes).unwrap_err(), InvalidBackup::UnknownVersion);
}
