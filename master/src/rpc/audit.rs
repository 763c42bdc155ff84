//! The audit log of a cluster with certificates: who administers it, who joins, and who is refused. It has the
//! log target `audit`.

use common::wire::client_master::{MasterReply, MasterRequest};
use common::{Code, PeerIdentity, Principal, Refusal};
use master_core::Audit;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Refusals of one caller are logged at most this often.
const REFUSED_EVERY: Duration = Duration::from_secs(10);
/// Callers whose refusals are counted. With more, the log has one line for all others in this time.
const REFUSED_MAX: usize = 1024;
/// Longest description of a request, in bytes.
const TEXT_BYTES: usize = 200;

fn name(caller: &PeerIdentity) -> String {
    match caller {
        PeerIdentity::Open => "a caller without TLS".into(),
        PeerIdentity::Stranger => "a caller without a certificate".into(),
        PeerIdentity::Member { who, .. } => who.to_string(),
    }
}

/// Describes a request in a few words, without secrets.
fn describe(request: &MasterRequest) -> String {
    let mut text = master_core::describe(request).audit_text.unwrap_or_else(|| match request {
        MasterRequest::Mutate { mutation, .. } => format!("{:?}", mutation.unconditional()),
        other => format!("{other:?}"),
    });
    let end = (0..=TEXT_BYTES.min(text.len())).rev().find(|at| text.is_char_boundary(*at));
    text.truncate(end.unwrap_or(0));
    text
}

/// The description of a request that changes the cluster, if the caller has a certificate or is about to get
/// one. Administrators' queries are not logged.
pub fn change(caller: &PeerIdentity, request: &MasterRequest) -> Option<String> {
    let is_logged = match master_core::describe(request).audit {
        Audit::Never => false,
        Audit::WithTls => *caller != PeerIdentity::Open,
        Audit::Always => true,
    };
    is_logged.then(|| describe(request))
}

/// Logs a change and its result.
pub fn done(caller: &PeerIdentity, change: &str, reply: &MasterReply) {
    let who = caller;
    let caller = name(caller);
    match reply {
        // The caller asks another master, or again.
        MasterReply::Refused { code, .. } if code.is_of_no_leader() => {}
        // Anybody who reaches the port can try to join.
        MasterReply::Refused { .. }
            if matches!(who, PeerIdentity::Open | PeerIdentity::Stranger) && !is_logged_now(who) => {}
        MasterReply::Refused { code, about, .. } => {
            let why = Refusal::new(*code, about).to_string();
            tracing::warn!(target: "audit", %caller, request = change, why, "refused");
        }
        _ => tracing::info!(target: "audit", %caller, request = change, "done"),
    }
}

/// Whether a refusal of this caller is logged now. If not, it had one a moment ago.
fn is_logged_now(caller: &PeerIdentity) -> bool {
    static LOGGED: Mutex<BTreeMap<Option<Principal>, Instant>> = Mutex::new(BTreeMap::new());
    let who = match caller {
        PeerIdentity::Member { who, .. } => Some(*who),
        PeerIdentity::Open | PeerIdentity::Stranger => None,
    };
    let mut logged = LOGGED.lock().expect("never poisoned");
    logged.retain(|_, at| at.elapsed() < REFUSED_EVERY);
    let key = if logged.len() < REFUSED_MAX { who } else { None };
    logged.insert(key, Instant::now()).is_none()
}

/// Logs that a caller may not do what it asks for. The reason contains a path as it was sent, so it is written as text:
/// that is quoted, and cannot begin a line of its own.
pub fn refused(caller: &PeerIdentity, request: &MasterRequest, why: &Refusal) {
    if matches!(why.code, Code::NoRight | Code::CredentialRemoved) && is_logged_now(caller) {
        let why = why.to_string();
        tracing::warn!(target: "audit", caller = name(caller), request = describe(request), why, "refused");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::access::{AccessRequest, Applicant, Rights, Role};
    use common::wire::client_master::Mutation;
    use common::{ClientNumber, FileId, PublicKey, RequestId, Secret, ServerId};

    #[derive(Clone, Default)]
    struct Log(std::sync::Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for Log {
        fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
            self.0.lock().expect("never poisoned").write(text)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_refused_path_cannot_begin_a_line_of_the_log() {
        let (log, path) = (Log::default(), "/x\nfake");
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
        let caller =
            |id| PeerIdentity::Member { who: Principal::Client(ClientNumber(id)), key: PublicKey([7; 32]) };
        let request = MasterRequest::Stat { path: path.into() };
        tracing::subscriber::with_default(subscriber, || {
            refused(&caller(71), &request, &Refusal::new(Code::NoRight, path));
            done(&caller(72), path, &MasterReply::refused(Code::Exists, path));
        });
        let log = String::from_utf8(log.0.lock().expect("never poisoned").clone()).expect("it is text");
        assert_eq!((log.lines().count(), log.matches("fake").count()), (2, 3), "{log}");
    }

    #[test]
    fn changes_by_administrators_and_joins_are_logged_without_secrets() {
        let admin = PeerIdentity::Member { who: Principal::Client(ClientNumber(1)), key: PublicKey([7; 32]) };
        let mutate = |mutation| MasterRequest::Mutate { request: RequestId::default(), lowest: 1, mutation };
        assert_eq!(change(&admin, &MasterRequest::Repairs), None);
        assert_eq!(change(&admin, &MasterRequest::Backup { id: 1, from: 9 }), None);
        assert_eq!(change(&admin, &mutate(Mutation::EndClient)), None, "clients do that all the time");
        let drain = mutate(Mutation::Drain { server: ServerId(2), on: true });
        assert!(change(&admin, &drain).expect("it is a change").contains("Drain"));
        assert_eq!(change(&PeerIdentity::Open, &drain), None, "an open cluster does not know who it is");
        let enroll = AccessRequest::Enroll { server_uuid: 1, key: PublicKey([7; 32]), name: "h1".into() };
        let text = change(&PeerIdentity::Open, &MasterRequest::Access(enroll)).expect("it is a change");
        assert_eq!(text, "join without a token: chunkserver on h1");
        let rights = Rights { root: FileId::ROOT, write: true, admin: false };
        let applicant = |role| Applicant { key: PublicKey([7; 32]), role, name: "h\u{e9}".repeat(200) };
        let admit = AccessRequest::Admit { applicant: applicant(Role::Client { rights, ms: None }) };
        let text = change(&admin, &MasterRequest::Access(admit)).expect("it is a change");
        assert!(text.starts_with("admit: client h") && text.len() <= TEXT_BYTES, "{text}");
        let secret = Secret(b"hidden".to_vec());
        let join = AccessRequest::Join { secret, applicant: applicant(Role::Server { stores: vec![] }) };
        let text = change(&PeerIdentity::Stranger, &MasterRequest::Access(join)).expect("it is a change");
        assert!(text.starts_with("join: chunkserver on h"), "{text}");
    }
}
