//! Health reports a scheduled backup that is late.

use super::problems::{cluster, without};
use crate::driver::Driver;
use common::problem::ProblemCode;
use common::wire::client_master::backups::BackupChange;
use common::wire::client_master::{MasterReply, Mutation};
use master_core::{HealthCheck, LeaderView};

const HOUR_MS: u64 = 3_600_000;
const HOUR_NS: i64 = 3_600_000_000_000;

fn change(d: &mut Driver, change: BackupChange) {
    assert_eq!(d.mutate(Mutation::Backups(change)), MasterReply::Done);
}

fn is_late(d: &Driver, wall_ns: i64) -> bool {
    let report = HealthCheck::new(&d.reread()).report(&LeaderView { wall_ns, ..without(&[]) });
    report.problems.iter().any(|problem| problem.is(ProblemCode::BackupLate))
}

#[test]
fn only_a_scheduled_backup_or_the_end_of_the_schedule_ends_the_warning() {
    let mut d = cluster();
    assert!(!is_late(&d, i64::MAX), "nothing was promised");
    change(&mut d, BackupChange::Schedule { period_ms: 24 * HOUR_MS });
    let began_ns = d.state.history().backups().schedule.unwrap().began_ns;
    let hour = |number: i64| began_ns + number * HOUR_NS;
    assert!(!is_late(&d, hour(35)) && is_late(&d, hour(36)), "the first backup can be late, too");

    change(&mut d, BackupChange::Made { taken_ns: hour(40), is_scheduled: false });
    change(&mut d, BackupChange::Schedule { period_ms: 24 * HOUR_MS });
    assert!(is_late(&d, hour(41)));
    assert_eq!(d.reread().history().backups().age_ms(hour(41)), Some(HOUR_MS));

    change(&mut d, BackupChange::Made { taken_ns: hour(48), is_scheduled: true });
    assert!(!is_late(&d, hour(83)) && is_late(&d, hour(84)));
    change(&mut d, BackupChange::Made { taken_ns: hour(9000), is_scheduled: true });
    assert!(is_late(&d, hour(84)), "a clock that was ahead hides nothing");
    change(&mut d, BackupChange::EndSchedule);
    assert!(!is_late(&d, hour(84)));
}
