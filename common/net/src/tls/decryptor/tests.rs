//! Feeds a decryptor from memory. `SEED` repeats a round of the random test, and `TLS_ROUNDS` runs more of
//! them.

use super::*;
use crate::tls::tests::sessions;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const KIB: usize = 1024;
/// Fills new buffers and targets. No test sends it.
const STALE: u8 = 0xff;

/// A buffer with the content of an earlier use.
pub struct Used(Vec<u8>);

impl std::ops::Deref for Used {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for Used {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl PooledBuffer for Used {
    fn acquire(len: usize) -> Used {
        Used(vec![STALE; len])
    }

    fn release(self) {}
}

/// Moves bytes from the front of `wire` into a space, as a socket would. Returns their number.
pub fn receive(
    decryptor: &mut Decryptor<Used>,
    mut space: ReceiveSpace<Used>,
    target: &mut [u8],
    wire: &[u8],
) -> usize {
    assert!(!space.range.is_empty() && space.bytes_due <= space.range.len());
    let len = space.range.len().min(wire.len());
    let memory = space.buffer.as_deref_mut().unwrap_or(target);
    memory[space.range.start..][..len].copy_from_slice(&wire[..len]);
    decryptor.on_received(space, len);
    len
}

/// What a sender has put on the wire.
#[derive(Default)]
struct Stream {
    data: Vec<u8>,
    wire: Vec<u8>,
    /// The lengths of `wire` and `data` after each record with data.
    ends: Vec<(usize, usize)>,
}

impl Stream {
    fn send(&mut self, sender: &mut Tls, data: &[u8]) {
        for part in data.chunks(RECORD_BYTES) {
            let mut out = vec![0; sealed_len(part.len()) + 100];
            let len = sender.seal(part, &mut out).unwrap();
            self.push(&out[..len], part);
        }
    }

    /// Sends a record with `inner` and one more zero inside, of which a reader should get `data`.
    fn send_padded(&mut self, sender: &mut Tls, inner: &[u8], data: &[u8]) {
        let mut out = vec![0; inner.len() + 100];
        let len = sender.sealer.as_mut().unwrap().key.seal(0, inner, &mut out);
        self.push(&out[..len], data);
    }

    fn push(&mut self, wire: &[u8], data: &[u8]) {
        self.wire.extend_from_slice(wire);
        self.data.extend_from_slice(data);
        self.ends.push((self.wire.len(), self.data.len()));
    }

    /// The length of the data in the records that end within this many bytes of the wire.
    fn data_within(&self, wire_bytes: usize) -> usize {
        self.ends[..self.ends.partition_point(|end| end.0 <= wire_bytes)].last().map_or(0, |end| end.1)
    }
}

/// A length from 1 to `max`. All magnitudes are likely, and so are the boundaries of records.
fn length(rng: &mut StdRng, max: usize) -> usize {
    let len = if rng.random_bool(0.4) {
        let unit = if rng.random_bool(0.5) { RECORD_BYTES } else { FULL_RECORD_BYTES };
        unit * rng.random_range(1..=16_usize) + rng.random_range(0..3_usize) - 1
    } else {
        let bits = rng.random_range(0..=max.ilog2() + 1);
        rng.random_range(1..=1_usize << bits)
    };
    len.min(max)
}

fn random_stream(rng: &mut StdRng, sender: &mut Tls, noise: &[u8]) -> Stream {
    let mut stream = Stream::default();
    for _ in 0..rng.random_range(1..40) {
        let noise = &noise[rng.random_range(0..KIB)..];
        match rng.random_range(0..8) {
            0 => sender.sealer.as_ref().unwrap().request_key_update(),
            1..=3 => {
                let data = &noise[..length(rng, RECORD_BYTES + 1) - 1];
                let padding = vec![0; length(rng, RECORD_BYTES + 239 - data.len()) - 1];
                stream.send_padded(sender, &[data, &[23], &padding].concat(), data);
            }
            4 => noise.chunks(length(rng, 2000)).take(50).for_each(|part| stream.send(sender, part)),
            _ => stream.send(sender, &noise[..length(rng, 256 * KIB)]),
        }
    }
    stream.send(sender, b"end");
    stream
}

/// Damages some streams. Returns how many bytes of the wire are intact, and whether an error must follow
/// them.
fn damage(rng: &mut StdRng, sender: &mut Tls, stream: &mut Stream) -> (usize, bool) {
    let whole = stream.wire.len();
    let record = rng.random_range(0..stream.ends.len());
    let start = record.checked_sub(1).map_or(0, |before| stream.ends[before].0);
    let end = stream.ends[record].0;
    let at =
        if rng.random_bool(0.3) { rng.random_range(start..start + 5) } else { rng.random_range(start..end) };
    match rng.random_range(0..8) {
        0 | 1 => {
            stream.wire[at] ^= 1_u8 << rng.random_range(0..8_u32);
            // The record must be complete even if its length has grown.
            stream.wire.extend_from_slice(&[0; RECORD_BUFFER_BYTES]);
            (at, true)
        }
        2 => {
            stream.wire.truncate(at);
            (at, false)
        }
        3 => {
            stream.wire = [&stream.wire[..end], &stream.wire[start..]].concat();
            (end, true)
        }
        4 => {
            // An alert, a part of a key update, no content type, an unknown one, and too much data.
            let forbidden: [&[u8]; 5] = [&[1, 0, 21], &[24, 0, 22], &[], &[7, 99], &[23; RECORD_BYTES + 2]];
            stream.send_padded(sender, forbidden[rng.random_range(0..forbidden.len())], &[]);
            stream.send(sender, b"too late");
            (whole, true)
        }
        _ => (whole, false),
    }
}

fn random_round(rng: &mut StdRng, mut sender: Tls, mut receiver: Tls, noise: &[u8]) {
    let mut stream = random_stream(rng, &mut sender, noise);
    let (intact, must_fail) = damage(rng, &mut sender, &mut stream);
    let authentic = &stream.data[..stream.data_within(intact)];
    let cut_max = length(rng, 1024 * KIB).max(500);
    let mut arrived = (length(rng, 64 * KIB) - 1).min(stream.wire.len());
    let mut decryptor = Decryptor::<Used>::new(&mut receiver, &stream.wire[..arrived]);
    let mut taken = 0;
    loop {
        let is_exact = rng.random_bool(0.7);
        let mut target = vec![STALE; length(rng, 512 * KIB)];
        let enough = if is_exact { target.len() } else { 1 };
        decryptor.begin(target.len(), is_exact).unwrap();
        loop {
            let result = decryptor.decrypt(&mut target);
            let filled = *result.as_ref().unwrap_or(&decryptor.read.filled);
            assert!(authentic[taken..].starts_with(&target[..filled]), "wrong data");
            let available = stream.data_within(arrived.min(intact)) - taken;
            assert_eq!(filled, available.min(target.len()), "data is held back");
            if let Err(error) = result {
                assert!(must_fail && arrived > intact, "{error}");
                assert_eq!(decryptor.decrypt(&mut target), Err(error));
                return;
            }
            if rng.random_bool(0.5) {
                decryptor.release_buffer();
            }
            let is_cancelled = !decryptor.read.is_under_way() && rng.random_bool(0.1);
            if filled >= enough || is_cancelled {
                taken += filled;
                break;
            }
            if arrived == stream.wire.len() {
                return assert!(!must_fail, "the damage was not noticed");
            }

            let space = decryptor.space(&mut target, [8, 32, 256][rng.random_range(0..3_usize)] * KIB);
            let before_due = (arrived + space.bytes_due).saturating_sub(1).min(intact);
            assert!(stream.data_within(before_due) < taken + enough, "a wait for the due bytes could hang");
            let end = stream.wire.len().min(arrived + length(rng, cut_max) - 1);
            arrived += receive(&mut decryptor, space, &mut target, &stream.wire[arrived..end]);
        }
    }
}

#[test]
fn random_streams_yield_exactly_their_authentic_data() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number("SEED").unwrap_or_else(|| rand::random::<u32>().into());
    let mut rng = StdRng::seed_from_u64(0);
    // Zeros are frequent, since they look like padding.
    let noise: Vec<u8> = (0..257 * KIB).map(|_| rng.random::<u8>().saturating_sub(64)).collect();
    for (seed, (sender, receiver)) in (first..first + number("TLS_ROUNDS").unwrap_or(200)).zip(sessions()) {
        println!("SEED={seed}");
        random_round(&mut StdRng::seed_from_u64(seed), sender, receiver, &noise);
    }
}

/// Reads frames as a client does, while at most `cut` bytes arrive at once. Unless they are `pipelined`, each
/// is sent when the previous one was read. Returns the copies of a byte, and the receive calls for a frame.
fn cost_of_frames(payload_bytes: usize, cut: usize, pipelined: bool) -> (f64, f64) {
    const FRAMES: usize = 32;
    let (mut sender, mut receiver) = sessions().next().unwrap();
    let mut stream = Stream::default();
    let ends = [(); FRAMES].map(|()| {
        stream.send(&mut sender, &[1; 100]);
        stream.send(&mut sender, &vec![2; payload_bytes]);
        stream.wire.len()
    });
    let mut decryptor = Decryptor::<Used>::new(&mut receiver, &[]);
    let mut arrived = 0;
    let mut calls = 0;
    for end in ends {
        let sent = if pipelined { stream.wire.len() } else { end };
        for len in [64, 36, payload_bytes] {
            let mut target = vec![STALE; len];
            decryptor.begin(len, true).unwrap();
            while decryptor.decrypt(&mut target).unwrap() < len {
                assert!(arrived < sent);
                let space = decryptor.space(&mut target, 256 * KIB);
                let wire = &stream.wire[arrived..sent.min(arrived + cut)];
                arrived += receive(&mut decryptor, space, &mut target, wire);
                calls += 1;
            }
            decryptor.release_buffer();
        }
    }
    assert!(decryptor.buffer.is_none(), "an idle connection has no buffer");
    (decryptor.bytes_copied as f64 / stream.data.len() as f64, f64::from(calls) / FRAMES as f64)
}

#[test]
fn small_payloads_are_copied_once_and_large_ones_hardly_at_all() {
    for (kib, copies_max) in [(4, 1.1), (16, 1.1), (64, 1.1), (128, 0.25), (256, 0.11)] {
        for (cut, pipelined) in [(1448, true), (50_000, true), (1024 * KIB, true), (1024 * KIB, false)] {
            let (copies, _) = cost_of_frames(kib * KIB, cut, pipelined);
            assert!(copies <= copies_max, "{copies} copies of {kib} KiB, cut at {cut}");
        }
    }
}

#[test]
fn frames_take_few_receive_calls() {
    for (kib, alone, pipelined) in [(0, 1.0, 0.04), (4, 1.0, 0.1), (32, 1.0, 0.55), (256, 3.0, 2.1)] {
        let calls = [false, true].map(|pipelined| cost_of_frames(kib * KIB, 1024 * KIB, pipelined).1);
        assert!(calls[0] <= alone && calls[1] <= pipelined, "{calls:?} calls for {kib} KiB");
    }
}

#[test]
fn no_read_follows_a_cancelled_one_that_has_taken_bytes() {
    // The bytes are ciphertext in the target, data in the target, and ciphertext in the buffer that was lent.
    let cases = [(256 * KIB, 100), (256 * KIB, FULL_RECORD_BYTES), (10, 100)];
    for ((len, arrived), (mut sender, mut receiver)) in cases.into_iter().zip(sessions()) {
        let mut stream = Stream::default();
        stream.send(&mut sender, &[1; 2 * RECORD_BYTES]);
        let mut decryptor = Decryptor::<Used>::new(&mut receiver, &stream.wire[..arrived]);
        let mut target = vec![STALE; len];
        decryptor.begin(len, true).unwrap();
        decryptor.decrypt(&mut target).unwrap();
        drop(decryptor.space(&mut target, 32 * KIB));
        assert!(matches!(decryptor.begin(len, true), Err(TlsError::Broken(_))));
    }
}
