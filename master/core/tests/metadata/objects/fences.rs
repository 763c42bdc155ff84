//! Changes that arrive after their client has given them up.

use super::*;
use master_core::Reply;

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
        let (mut o, client) = (Objects::new(), ClientId(9));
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
