//! Two sides in memory, without sockets.

use super::decryptor::Decryptor;
use super::decryptor::tests::{Used, receive};
use super::*;
use crate::Authority;
use common::ClientNumber;
use rustix::time::{ClockId, clock_gettime};
use rustls::crypto::{CryptoProvider, ring};
use rustls::{CipherSuiteCommon, ClientConnection, SupportedCipherSuite, Tls13CipherSuite};
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

const CLUSTER: ClusterId = ClusterId(0xaa);

/// A credential of a new member.
fn member(authority: &Authority, who: Principal) -> Arc<Credential> {
    let (file, _) = authority.credential(CLUSTER, &[], who);
    Credential::of(&file).unwrap().unwrap()
}

/// One side, with what it has received.
struct End {
    tls: Tls,
    received: Vec<u8>,
    /// Exists from the first read on.
    decryptor: Option<Decryptor<Used>>,
}

impl End {
    fn new(tls: Tls) -> End {
        End { tls, received: vec![], decryptor: None }
    }

    fn shake(&mut self, other: &mut End) -> Result<bool, TlsError> {
        let result = self.tls.step_handshake(&mut self.received, &mut other.received);
        let (taken, complete) = result?;
        self.received.drain(..taken);
        Ok(complete)
    }

    fn send(&mut self, plain: &[u8], to: &mut End) {
        let mut out = vec![0; sealed_len(plain.len())];
        let len = match self.tls.seal(plain, &mut out) {
            Err(TlsError::Needs(len)) => {
                out.resize(len, 0);
                self.tls.seal(plain, &mut out).unwrap()
            }
            result => result.unwrap(),
        };
        to.received.extend(&out[..len]);
    }

    /// All data that has arrived, read with a buffer of this size.
    fn read(&mut self, size: usize) -> Result<Vec<u8>, TlsError> {
        let decryptor = self.decryptor.get_or_insert_with(|| Decryptor::new(&mut self.tls, &[]));
        let mut all = vec![];
        let mut into = vec![0; size];
        loop {
            decryptor.begin(size, false)?;
            match decryptor.decrypt(&mut into)? {
                0 if self.received.is_empty() => return Ok(all),
                0 => {
                    let space = decryptor.space(&mut into, 2 * RECORD_BYTES);
                    let len = receive(decryptor, space, &mut into, &self.received);
                    self.received.drain(..len);
                }
                len => all.extend(&into[..len]),
            }
        }
    }
}

/// New sessions after their handshake, each as a sender and a receiver that has no decryptor yet.
pub(super) fn sessions() -> impl Iterator<Item = (Tls, Tls)> {
    let master = member(&Authority::new(), Principal::Master(1));
    std::iter::repeat_with(move || {
        let (caller, server) = connect(&master, Expected::Master, &master).unwrap();
        (caller.tls, server.tls)
    })
}

/// Completes a handshake, and has the caller read once: only that shows whether the server accepts it.
fn connect(caller: &Credential, expected: Expected, server: &Credential) -> Result<(End, End), TlsError> {
    let mut caller = End::new(Tls::client(caller, expected)?);
    let mut server = End::new(Tls::server(server)?);
    assert!(!caller.shake(&mut server)?);
    assert!(!server.shake(&mut caller)?);
    assert!(caller.shake(&mut server)?);
    let accepted = server.shake(&mut caller);
    caller.read(1)?;
    assert!(accepted?);
    Ok((caller, server))
}

#[test]
fn both_sides_know_each_other_after_a_handshake() {
    let authority = Authority::new();
    let master = member(&authority, Principal::Master(1));
    let store = member(&authority, Principal::Server(ServerId(2)));
    let (mut caller, mut server) = connect(&store, Expected::Master, &master).unwrap();
    let of = |credential: &Credential| PeerIdentity::Member {
        who: credential.principal().unwrap(),
        key: credential.key().unwrap(),
    };
    assert_eq!(caller.tls.identity(CLUSTER), of(&master));
    assert_eq!(server.tls.identity(CLUSTER), of(&store));
    caller.send(b"question", &mut server);
    assert_eq!(server.read(100).unwrap(), b"question");
    server.send(b"answer", &mut caller);
    assert_eq!(caller.read(100).unwrap(), b"answer");

    let stranger = Credential::stranger(CLUSTER, authority.public());
    let (caller, server) = connect(&stranger, Expected::ThisMaster(1), &master).unwrap();
    assert_eq!(caller.tls.identity(CLUSTER), of(&master));
    assert_eq!(server.tls.identity(CLUSTER), PeerIdentity::Stranger);
}

#[test]
fn any_cut_of_the_ciphertext_gives_the_same_data() {
    let authority = Authority::new();
    let server = member(&authority, Principal::Server(ServerId(1)));
    let caller = member(&authority, Principal::Server(ServerId(2)));
    let (mut caller, mut server) = connect(&caller, Expected::Server(ServerId(1)), &server).unwrap();
    let plain: Vec<u8> = (0..2 * RECORD_BYTES + 5).map(|i| (i * 7 / 3) as u8).collect();
    for cut in [
        1,
        4,
        5,
        6,
        21,
        4096,
        RECORD_BYTES + RECORD_OVERHEAD_BYTES,
        RECORD_BYTES + RECORD_OVERHEAD_BYTES + 1,
        100_000,
    ] {
        for size in [1, 1000, RECORD_BYTES - 1, RECORD_BYTES, 2 * RECORD_BYTES, 100_000] {
            let mut network = End::new(Tls::server(&member(&authority, Principal::Master(1))).unwrap());
            caller.send(&plain, &mut network);
            caller.send(b"x", &mut network);
            assert_eq!(network.received.len(), sealed_len(plain.len()) + sealed_len(1));
            let mut all = vec![];
            for piece in network.received.chunks(cut) {
                server.received.extend(piece);
                all.extend(server.read(size).unwrap());
            }
            assert!(server.received.is_empty() && !server.decryptor.as_ref().unwrap().has_data());
            assert!(all.strip_suffix(b"x") == Some(&plain), "cut {cut}, buffer {size}");
        }
    }
}

/// Makes credentials whose keys are changed after 64 records.
fn with_short_lived_keys(authority: &Authority, who: Principal) -> Arc<Credential> {
    let usual = ring::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().unwrap();
    let suite: &Tls13CipherSuite = Box::leak(Box::new(Tls13CipherSuite {
        common: CipherSuiteCommon {
            suite: usual.common.suite,
            hash_provider: usual.common.hash_provider,
            confidentiality_limit: 64,
        },
        ..*usual
    }));
    let cipher_suites = vec![SupportedCipherSuite::Tls13(suite)];
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() });
    let (file, _) = authority.credential(CLUSTER, &[], who);
    Credential::with_provider(&file, &provider).unwrap().unwrap()
}

#[test]
fn rustls_itself_can_be_the_other_side() {
    let authority = Authority::new();
    let [client, master] = [1, 2].map(|id| with_short_lived_keys(&authority, Principal::Master(id)));
    let name = ServerName::try_from(Principal::Master(2).name(CLUSTER)).unwrap();
    let mut caller = ClientConnection::new(client.client_config.clone(), name).unwrap();
    let mut server = End::new(Tls::server(&master).unwrap());
    // Lets rustls receive what our side sends.
    let deliver = |caller: &mut ClientConnection, mut sealed: &[u8]| {
        while !sealed.is_empty() {
            caller.read_tls(&mut sealed).unwrap();
            caller.process_new_packets().unwrap();
        }
    };
    let mut is_complete = false;
    while !is_complete {
        caller.write_tls(&mut server.received).unwrap();
        let mut answer = vec![];
        let (taken, complete) = server.tls.step_handshake(&mut server.received, &mut answer).unwrap();
        server.received.drain(..taken);
        deliver(&mut caller, &answer);
        is_complete = complete;
    }
    for round in 0..300_u32 {
        let plain = vec![round as u8; if round % 50 == 0 { 10_000 } else { 3 }];
        caller.writer().write_all(&plain).unwrap();
        if round % 100 == 50 {
            // Our side has to change its key, too, before it sends again.
            caller.refresh_traffic_keys().unwrap();
        }
        while caller.wants_write() {
            caller.write_tls(&mut server.received).unwrap();
        }
        assert!(server.read(5000).unwrap() == plain, "round {round}");
        let mut sealed = vec![0; sealed_len(plain.len()) + 100];
        let len = server.tls.seal(&plain, &mut sealed).unwrap();
        deliver(&mut caller, &sealed[..len]);
        let mut read = vec![0; plain.len()];
        caller.reader().read_exact(&mut read).unwrap();
        assert!(read == plain, "round {round}");
    }
}

#[test]
fn a_connection_outlives_its_keys() {
    let authority = Authority::new();
    let member = |id| with_short_lived_keys(&authority, Principal::Master(id));
    let (mut caller, mut server) = connect(&member(1), Expected::Master, &member(2)).unwrap();

    // Both sides send, and read only now and then, so changes of keys cross each other.
    let mut sent = vec![];
    let mut to_server = vec![];
    let mut to_caller = vec![];
    let mut changes = 0;
    for round in 0..1000_u32 {
        let plain =
            [&round.to_le_bytes()[..], &vec![round as u8; if round % 100 == 0 { 100_000 } else { 3 }]]
                .concat();
        let before = server.received.len();
        caller.send(&plain, &mut server);
        changes += usize::from(server.received.len() > before + sealed_len(plain.len()));
        server.send(&plain, &mut caller);
        sent.extend(plain);
        if round % 7 == 0 {
            to_server.extend(server.read(5000).unwrap());
        }
        if round % 150 == 0 {
            to_caller.extend(caller.read(5000).unwrap());
        }
    }
    to_server.extend(server.read(5000).unwrap());
    to_caller.extend(caller.read(5000).unwrap());
    assert!(to_server == sent && to_caller == sent);
    assert!(changes > 10, "{changes} changes of keys");
}

#[test]
fn a_split_handshake_message_closes_the_connection() {
    let authority = Authority::new();
    let master = member(&authority, Principal::Master(1));
    let (mut caller, mut server) = connect(&master, Expected::Master, &master).unwrap();
    let mut send = |server: &mut End, message: &[u8]| {
        let mut record = vec![0; sealed_len(message.len())];
        caller.tls.sealer.as_mut().unwrap().key.seal(22, message, &mut record);
        server.received.extend(record);
    };
    // The beginning of a `KeyUpdate`.
    send(&mut server, &[24, 0, 0]);
    let read = server.read(100);
    assert!(matches!(&read, Err(TlsError::Broken(why)) if why.contains("must not follow")), "{read:?}");
    assert_eq!(server.tls.seal(b"x", &mut [0; 100]), Err(read.unwrap_err()));
}

#[test]
fn only_the_expected_member_of_the_same_cluster_is_accepted() {
    let authority = Authority::new();
    let server = |id| Principal::Server(ServerId(id));
    let first = member(&authority, server(1));
    let second = member(&authority, server(2));
    let refused = |caller: &Credential, expected, server: &Credential, why: &str| {
        let Err(error) = connect(caller, expected, server) else { panic!("accepted, instead of: {why}") };
        assert!(
            matches!(&error, TlsError::Refused(text) if text.contains(why)),
            "{error:?} instead of {why}"
        );
    };
    let expected = Expected::Server(ServerId(2));
    connect(&first, expected, &second).unwrap();
    refused(&first, expected, &first, "expected server2.00000000000000aa.cairn, but found server1.");
    refused(&first, Expected::Master, &second, "expected master.");
    let master = member(&authority, Principal::Master(1));
    refused(&first, Expected::ThisMaster(2), &master, "expected master2.");
    let client = member(&authority, Principal::Client(ClientNumber(2)));
    refused(&first, expected, &client, "does not allow extended key usage for server authentication");

    let other = Authority::new();
    refused(&first, expected, &member(&other, server(2)), "of another cluster");
    refused(&member(&other, server(1)), expected, &second, "of another cluster");
    // The caller trusts the server, which refuses the caller.
    let (mut file, _) = other.credential(CLUSTER, &[], server(1));
    file.authority.push(authority.public().to_string());
    let from_other = Credential::of(&file).unwrap().unwrap();
    refused(&from_other, expected, &second, "the other side refuses this certificate");
    // During a rotation members trust both authorities.
    let (mut file, _) = authority.credential(CLUSTER, &[], server(2));
    file.authority.push(other.public().to_string());
    connect(&from_other, expected, &Credential::of(&file).unwrap().unwrap()).unwrap();

    let (file, _) = authority.credential(ClusterId(0xab), &[], server(2));
    let elsewhere = Credential::of(&file).unwrap().unwrap();
    refused(&first, expected, &elsewhere, "but found server2.00000000000000ab.cairn");
    let at_second = connect(&elsewhere, Expected::Server(ServerId(2)), &elsewhere).unwrap().1;
    assert_eq!(at_second.tls.identity(CLUSTER), PeerIdentity::Stranger);
}

#[test]
fn bytes_that_were_changed_or_are_no_tls_close_the_connection() {
    let authority = Authority::new();
    let master = member(&authority, Principal::Master(1));
    let (mut caller, mut server) = connect(&master, Expected::Master, &master).unwrap();
    caller.send(b"data", &mut server);
    server.received[7] ^= 1;
    assert!(matches!(server.read(100), Err(TlsError::Broken(why)) if why.contains("decrypt")));

    for serves in [false, true] {
        let mut side = if serves {
            Tls::server(&master).unwrap()
        } else {
            Tls::client(&master, Expected::Master).unwrap()
        };
        let mut plain = *b"CRN and the rest of a frame";
        assert!(matches!(side.step_handshake(&mut plain, &mut vec![]), Err(TlsError::Broken(_))));
        assert!(matches!(side.seal(b"secret", &mut [0; 100]), Err(TlsError::Broken(_))));
    }
    let unfinished = Tls::client(&master, Expected::Master).unwrap().seal(b"secret", &mut [0; 100]);
    assert!(matches!(unfinished, Err(TlsError::Broken(_))));
}

/// Run it alone, on an idle machine: `cargo test --release -p common-net -- --ignored --nocapture speed`.
#[test]
#[ignore = "measures the speed of a release build"]
fn speed() {
    const PIECE: usize = 256 << 10;
    const GIB: usize = (1 << 30) / PIECE;
    let authority = Authority::new();
    let master = member(&authority, Principal::Master(1));
    let (mut caller, mut server) = connect(&master, Expected::Master, &master).unwrap();
    let mut decryptor = Decryptor::<Used>::new(&mut server.tls, &[]);
    let plain = vec![7; PIECE];
    let mut into = vec![0; PIECE];
    let mut sealed = vec![0; sealed_len(PIECE) + 100];
    let now = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    };
    for _ in 0..5 {
        let [mut seal, mut open] = [Duration::ZERO; 2];
        for _ in 0..GIB {
            let began = now();
            let len = caller.tls.seal(&plain, &mut sealed).unwrap();
            let sent = now();
            let mut arrived = 0;
            decryptor.begin(PIECE, true).unwrap();
            while decryptor.decrypt(&mut into).unwrap() < PIECE {
                let space = decryptor.space(&mut into, 2 * RECORD_BYTES);
                arrived += receive(&mut decryptor, space, &mut into, &sealed[arrived..len]);
            }
            seal += sent - began;
            open += now() - sent;
            assert_eq!(arrived, len);
        }
        println!("CPU-seconds per GiB: seal {:.3}, open {:.3}", seal.as_secs_f64(), open.as_secs_f64());
    }
}
