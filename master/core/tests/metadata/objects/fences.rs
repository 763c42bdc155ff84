//! Changes that arrive after their client has given them up.

use super::*;
use common::wire::client_master::Condition;
use master_core::{LogCommand, Reply, describe_mutation};

impl Objects {
    /// A change by a client that has no other one without an answer.
    fn numbered(&mut self, client: ClientId, seq: u64, mutation: Mutation) -> Option<Code> {
        let request = RequestId { client, seq };
        match self.d.apply(Command::Mutate { request, lowest: seq, mutation }) {
            Reply::Client(reply) => code(&reply),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn an_empty_change_stops_a_late_one_even_if_that_is_the_first_of_its_client() {
    for (late, why) in [(1, Code::Forgotten), (2, Code::OutsideWindow)] {
        let mut o = Objects::new();
        let client = ClientId(9);
        let delete = o.deleting(vec![deletion("k")]);
        for seq in 1..late {
            assert_eq!(o.numbered(client, seq, delete.clone()), None);
        }
        let answer = o.numbered(client, late + 1, o.deleting(vec![]));
        o.put("k", 1).unwrap();
        o.d.state = o.d.reread();
        assert_eq!(o.numbered(client, late, delete), Some(why));
        assert_eq!(o.keys(""), ["k"]);
        assert_eq!(o.numbered(client, late + 1, o.deleting(vec![])), answer, "its answer can be lost");
    }
}

fn timed(before_ns: i64, change: Mutation) -> Mutation {
    change.only_if(Condition::Before(before_ns))
}

#[test]
fn a_change_is_refused_from_its_deadline_on_and_all_copies_get_the_same_answer() {
    let mut o = Objects::new();
    let delete = timed(100, o.deleting(vec![deletion("k")]));
    let send = |o: &mut Objects, seq, wall_ns| {
        let request = RequestId { client: ClientId(9), seq };
        let mutation = delete.clone();
        let command = Command::Mutate { request, lowest: 1, mutation };
        match o.d.state.apply(&LogCommand { log_time_ns: 0, wall_ns, salt: 0, command }) {
            Reply::Client(reply) => code(&reply),
            other => panic!("{other:?}"),
        }
    };
    o.put("k", 1).unwrap();
    assert_eq!([100, 99].map(|wall_ns| send(&mut o, 1, wall_ns)), [Some(Code::Busy); 2]);
    assert_eq!(o.keys(""), ["k"]);
    assert_eq!([99, 100].map(|wall_ns| send(&mut o, 2, wall_ns)), [None; 2]);
    assert!(o.keys("").is_empty());
}

#[test]
fn a_deadline_changes_no_rights() {
    let mut o = Objects::new();
    for key in ["in/k", "out/k"] {
        o.put(key, 0).unwrap();
    }
    o.use_client("/b/in");
    let delete = |o: &Objects, key| timed(i64::MAX, o.deleting(vec![deletion(key)]));
    let rename = |from: &str| {
        timed(i64::MAX, Mutation::Rename { from: from.into(), to: "/b/in/new".into(), replace: false })
    };
    let changes = [delete(&o, "out/k"), rename("/b/out/k"), rename("/b/in/k"), delete(&o, "in/new")];
    let refusals = changes.map(|change| refusal(o.change(change)));
    assert_eq!(refusals, [Some(Code::NoRight), Some(Code::NoRight), None, None]);
    assert!(describe_mutation(&timed(1, Mutation::EndClient)).validation_error.is_some());
}
