//! Finds the busiest clients of a minute, in bounded memory.

use common::Principal;
use common::wire::figures::clients::IoCounts;
use common::wire::figures::trends::{BUSY_CLIENTS_MAX, BusyClient};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A tally with this many clients forgets the less busy half.
const TALLIED_CLIENTS_MAX: usize = 2048;

/// The subject of a client's certificate, and its address.
type ClientKey = (Option<Principal>, String);

#[derive(Debug, Default)]
struct Sum {
    counts: IoCounts,
    /// The program of the busiest connection.
    program: String,
    program_score: u64,
}

/// The load of each client since the tally began.
#[derive(Debug, Default)]
pub struct ClientTally(BTreeMap<ClientKey, Sum>);

impl ClientTally {
    /// Adds the load of one connection.
    pub fn add(&mut self, client: ClientKey, program: &str, counts: IoCounts) {
        if counts == IoCounts::default() {
            return;
        }
        if self.0.len() >= TALLIED_CLIENTS_MAX {
            self.0 = std::mem::take(self).ranked().take(TALLIED_CLIENTS_MAX / 2).collect();
        }

        let sum = self.0.entry(client).or_default();
        sum.counts = sum.counts.plus(counts);
        if counts.load_score() >= sum.program_score {
            sum.program = program.into();
            sum.program_score = counts.load_score();
        }
    }

    fn ranked(self) -> impl Iterator<Item = (ClientKey, Sum)> {
        let mut all: Vec<(ClientKey, Sum)> = self.0.into_iter().collect();
        common::cold::sort_by_key(&mut all, |(_, sum)| Reverse(sum.counts.load_score()));
        all.into_iter()
    }

    /// The clients to record, the busiest first.
    pub fn busiest(self, name_of: impl Fn(Principal) -> String) -> Vec<BusyClient> {
        let named = self.ranked().map(|((who, addr), sum)| BusyClient {
            name: who.map(&name_of).unwrap_or_default(),
            addr,
            program: sum.program,
            counts: sum.counts,
        });
        named.take(BUSY_CLIENTS_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_with_short_connections_stands_out_of_a_crowd() {
        let requests = |master_requests| IoCounts { master_requests, ..IoCounts::default() };
        let mut tally = ClientTally::default();
        tally.add((None, "noisy".into()), "find", requests(2));
        for host in 0..5000 {
            tally.add((None, host.to_string()), "mount", requests(9));
            tally.add((None, "noisy".into()), "", requests(1));
            assert!(tally.0.len() <= TALLIED_CLIENTS_MAX);
        }

        let busiest = tally.busiest(|who| who.to_string());
        assert_eq!(busiest.len(), BUSY_CLIENTS_MAX);
        assert_eq!((busiest[0].program.as_str(), busiest[0].counts), ("find", requests(5002)));
    }
}
