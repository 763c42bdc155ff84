//! Direct reads on the same host: what a client needs to read a store's files by itself. Over a unix socket
//! it gets file descriptors, also one of the validity table, in which the store shows what is still valid.
//!
//! A store answers `ClientChunk::Locate` with the places of the data and a validity token. The
//! client reads the data, and then looks at the validity table. If the chunk's slot still shows the token,
//! and the store's lease has not ended, the data was valid at that moment. The store removes the token from
//! the table before any other effect of a change to the chunk.

use crate::{ChunkHandle, ClusterId, Code, SessionId, StoreId, Time};

/// Slots of the validity table. Chunks whose handles agree in the low bits share a slot.
pub const SLOTS: u64 = 4096;
/// Size of the table's head in bytes: lease, its end, and a checksum of both.
pub const HEAD_BYTES: usize = 24;
/// Offset of the first slot in bytes.
const SLOTS_AT: u64 = 64;
/// Size of a slot in bytes.
pub const SLOT_BYTES: usize = 8;
/// Size of the validity table in bytes.
pub const VALIDITY_TABLE_BYTES: u64 = SLOTS_AT + SLOTS * SLOT_BYTES as u64;
/// Size of a request over the socket in bytes.
pub const REQUEST_BYTES: usize = 16;
/// Size of the response in bytes: the request, and the number of the store's time namespace, which the end of
/// the lease refers to.
pub const ANSWER_BYTES: usize = REQUEST_BYTES + 8;
/// The first bytes of a request.
const MAGIC: [u8; 8] = *b"CRNlocl1";
/// The first bytes of a request that carries a `FileTicket`.
const TICKET_MAGIC: [u8; 8] = *b"CRNlocl2";
/// Size of each half of a ticket in bytes.
const TICKET_HALF_BYTES: usize = 16;
/// Size of a ticket in bytes.
pub const TICKET_BYTES: usize = 2 * TICKET_HALF_BYTES;
/// Size in bytes of a request with a ticket: a plain request followed by the client's half.
pub const TICKET_REQUEST_BYTES: usize = REQUEST_BYTES + TICKET_HALF_BYTES;
/// Size in bytes of a response with a ticket: a plain response followed by the store's half.
pub const TICKET_ANSWER_BYTES: usize = ANSWER_BYTES + TICKET_HALF_BYTES;

const _: () = assert!(HEAD_BYTES as u64 <= SLOTS_AT);
const _: () = assert!(SLOTS.is_power_of_two());

pub fn slot_of(handle: ChunkHandle) -> u32 {
    (handle.0 % SLOTS) as u32
}

/// Offset of a slot in the validity table.
pub fn slot_at(slot: u32) -> u64 {
    SLOTS_AT + (u64::from(slot) % SLOTS) * SLOT_BYTES as u64
}

/// The abstract name of a store's socket. It is visible in one network namespace only, so on one host.
pub fn socket_name(cluster: ClusterId, store: StoreId) -> String {
    format!("cairn/{:016x}/{}", cluster.0, store.0)
}

/// The head of the validity table: the store's lease, and its end on the host's boot-time clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The store's lease; 0 if it has none.
    pub session: SessionId,
    pub until: Time,
}

impl Head {
    /// Lets a reader detect a torn head, which the store is writing concurrently.
    fn checksum(self) -> u64 {
        let Head { session, until } = self;
        (session.0 ^ 0x9e37_79b9_7f4a_7c15).wrapping_mul(0xff51_afd7_ed55_8ccd)
            ^ until.0.wrapping_mul(0xc4ce_b9fe_1a85_ec53).rotate_left(31)
    }

    pub fn encode(self) -> [u8; HEAD_BYTES] {
        let mut out = [0; HEAD_BYTES];
        out[..8].copy_from_slice(&self.session.0.to_le_bytes());
        out[8..16].copy_from_slice(&self.until.0.to_le_bytes());
        out[16..].copy_from_slice(&self.checksum().to_le_bytes());
        out
    }

    /// Returns `None` if the checksum does not match, as during a concurrent write.
    pub fn decode(bytes: &[u8; HEAD_BYTES]) -> Option<Head> {
        let at = |i: usize| u64::from_le_bytes(bytes[i..i + 8].try_into().expect("8 bytes"));
        let head = Head { session: SessionId(at(0)), until: Time(at(8)) };
        (at(16) == head.checksum()).then_some(head)
    }
}

/// An update of the validity table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValidityUpdate {
    Head(Head),
    /// The validity token in a slot; 0 if there is none.
    Slot {
        slot: u32,
        /// A store never reuses a token, not even after a restart.
        token: u64,
    },
}

/// A request over the socket. A file descriptor comes with the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileRequest {
    /// The validity table. The connection stays open as long as the store's process lives; when it closes,
    /// the table is invalid.
    ValidityTable,
    /// A segment of extents, read-only.
    Segment(u32),
}

impl FileRequest {
    pub fn encode(self) -> [u8; REQUEST_BYTES] {
        let (kind, number) = match self {
            FileRequest::ValidityTable => (0u32, 0),
            FileRequest::Segment(n) => (1, n),
        };
        let mut out = [0; REQUEST_BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&kind.to_le_bytes());
        out[12..].copy_from_slice(&number.to_le_bytes());
        out
    }

    /// The response of a process in this time namespace (0 if the kernel has none).
    pub fn answer(self, time_namespace: u64) -> [u8; ANSWER_BYTES] {
        let mut out = [0; ANSWER_BYTES];
        out[..REQUEST_BYTES].copy_from_slice(&self.encode());
        out[REQUEST_BYTES..].copy_from_slice(&time_namespace.to_le_bytes());
        out
    }

    pub fn decode(bytes: &[u8; REQUEST_BYTES]) -> Result<FileRequest, Code> {
        let at = |i: usize| u32::from_le_bytes(bytes[i..i + 4].try_into().expect("4 bytes"));
        match (bytes[..8] == MAGIC, at(8), at(12)) {
            (false, ..) => Err(Code::BadFrame),
            (true, 0, 0) => Ok(FileRequest::ValidityTable),
            (true, 1, n) => Ok(FileRequest::Segment(n)),
            _ => Err(Code::Unexpected),
        }
    }
}

/// A secret for mutual authentication on the unix socket in a cluster with certificates, since any local
/// process could listen or connect there. A store generates it at startup and sends it as the payload of
/// `ClientChunkReply::Located`. On the socket, the client presents one half and the store the other.
#[derive(Clone, Copy)]
pub struct FileTicket {
    client: [u8; TICKET_HALF_BYTES],
    store: [u8; TICKET_HALF_BYTES],
}

impl FileTicket {
    pub fn new(bytes: [u8; TICKET_BYTES]) -> FileTicket {
        let (client, store) = bytes.split_at(TICKET_HALF_BYTES);
        let half = |half: &[u8]| half.try_into().expect("16 bytes");
        FileTicket { client: half(client), store: half(store) }
    }

    /// The payload of `Located`.
    pub fn encode(&self) -> [u8; TICKET_BYTES] {
        concat(&self.client, &self.store)
    }

    /// A client's request.
    pub fn request(&self, wanted: FileRequest) -> [u8; TICKET_REQUEST_BYTES] {
        concat(&encode_with_ticket_magic(wanted), &self.client)
    }

    /// The store's response.
    pub fn answer(&self, wanted: FileRequest, time_namespace: u64) -> [u8; TICKET_ANSWER_BYTES] {
        let mut answer = wanted.answer(time_namespace);
        answer[..REQUEST_BYTES].copy_from_slice(&encode_with_ticket_magic(wanted));
        concat(&answer, &self.store)
    }

    /// Parses a request, and verifies the client's half of the ticket.
    pub fn decode(&self, bytes: &[u8; TICKET_REQUEST_BYTES]) -> Result<FileRequest, Code> {
        let (request, half) = bytes.split_at(REQUEST_BYTES);
        // Compare in constant time, so that timing does not leak the ticket.
        let differs = half.iter().zip(&self.client).fold(0, |differs, (a, b)| differs | (a ^ b));
        match (request[..8] == TICKET_MAGIC, differs) {
            (false, _) => Err(Code::BadFrame),
            (true, 0) => {
                let mut plain: [u8; REQUEST_BYTES] = request.try_into().expect("16 bytes");
                plain[..8].copy_from_slice(&MAGIC);
                FileRequest::decode(&plain)
            }
            (true, _) => Err(Code::NoRight),
        }
    }
}

/// Encodes a request with `TICKET_MAGIC`, which announces that a ticket follows.
fn encode_with_ticket_magic(wanted: FileRequest) -> [u8; REQUEST_BYTES] {
    let mut request = wanted.encode();
    request[..8].copy_from_slice(&TICKET_MAGIC);
    request
}

fn concat<const N: usize>(first: &[u8], second: &[u8]) -> [u8; N] {
    let mut out = [0; N];
    out[..first.len()].copy_from_slice(first);
    out[first.len()..].copy_from_slice(second);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_that_is_half_written_is_none() {
        let old = Head { session: SessionId(7), until: Time(0x00ff_ffff) };
        let new = Head { session: SessionId(7), until: Time(0x0100_0000) };
        let a = old.encode();
        let b = new.encode();
        assert_eq!((Head::decode(&a), Head::decode(&b)), (Some(old), Some(new)));
        for cut in 1..HEAD_BYTES {
            let torn: Vec<u8> = a[..cut].iter().chain(&b[cut..]).copied().collect();
            let read = Head::decode(torn[..].try_into().expect("24 bytes"));
            assert!(read.is_none_or(|head| head == old || head == new), "cut at {cut}: {read:?}");
        }
        assert_eq!(Head::decode(&[0; HEAD_BYTES]), None, "an empty table contains no valid head");
    }

    #[test]
    fn requests_have_just_these_bytes() {
        assert_eq!(FileRequest::Segment(3).encode(), *b"CRNlocl1\x01\0\0\0\x03\0\0\0");
        for wanted in [FileRequest::ValidityTable, FileRequest::Segment(u32::MAX)] {
            assert_eq!(FileRequest::decode(&wanted.encode()), Ok(wanted));
        }
        assert_eq!(FileRequest::decode(b"CRNlocl1\x02\0\0\0\0\0\0\0"), Err(Code::Unexpected));
        assert_eq!(FileRequest::decode(b"CRNlocl2\0\0\0\0\0\0\0\0"), Err(Code::BadFrame));
    }

    #[test]
    fn only_the_right_ticket_is_accepted() {
        let ticket = FileTicket::new(std::array::from_fn(|i| i as u8));
        let wanted = FileRequest::Segment(3);
        let request = ticket.request(wanted);
        assert_eq!(&request[..8], b"CRNlocl2");
        assert_eq!(FileTicket::new(ticket.encode()).decode(&request), Ok(wanted));
        for changed in REQUEST_BYTES..TICKET_REQUEST_BYTES {
            let mut other = request;
            other[changed] ^= 1;
            assert_eq!(ticket.decode(&other), Err(Code::NoRight));
        }
        let mut without = [0; TICKET_REQUEST_BYTES];
        without[..REQUEST_BYTES].copy_from_slice(&wanted.encode());
        assert_eq!(ticket.decode(&without), Err(Code::BadFrame));
        assert_eq!(ticket.answer(wanted, 7)[ANSWER_BYTES..], ticket.encode()[TICKET_HALF_BYTES..]);
    }

    #[test]
    fn slots_lie_on_the_board() {
        for handle in [0, 1, SLOTS - 1, SLOTS, u64::MAX] {
            let at = slot_at(slot_of(ChunkHandle(handle)));
            assert!((SLOTS_AT..=VALIDITY_TABLE_BYTES - SLOT_BYTES as u64).contains(&at));
        }
    }
}
