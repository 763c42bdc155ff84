//! Splits the data of a write into the messages that carry it along a chain of stores. The client sends each
//! `Fragment` to the first store of the chain, and the message names the stores that get it next.

use bytes::Bytes;
use common::limits::PIECE_BYTES_MAX;
use common::wire::Piece;
use common::wire::client_chunk::ClientChunk;
use common::{ChunkHandle, RequestId, StoreId};

/// A `ClientChunk::Push` with its payload.
#[derive(Debug, PartialEq, Eq)]
pub struct Fragment {
    pub message: ClientChunk,
    pub payload: Bytes,
}

/// The fragments of one write, in order. Each gets its checksums only when it is taken, so that the earlier
/// ones travel meanwhile.
pub struct Fragments<'a> {
    request: RequestId,
    handle: ChunkHandle,
    chain: &'a [StoreId],
    data: &'a Bytes,
    next_index: usize,
}

impl<'a> Fragments<'a> {
    /// `chain` begins with the store to which the fragments are sent.
    pub fn new(request: RequestId, handle: ChunkHandle, chain: &'a [StoreId], data: &'a Bytes) -> Self {
        Fragments { request, handle, chain, data, next_index: 0 }
    }
}

impl Iterator for Fragments<'_> {
    type Item = Fragment;

    fn next(&mut self) -> Option<Fragment> {
        let start = self.next_index * PIECE_BYTES_MAX;
        if start >= self.data.len() {
            return None;
        }

        let payload = self.data.slice(start..self.data.len().min(start + PIECE_BYTES_MAX));
        let message = ClientChunk::Push {
            request: self.request,
            handle: self.handle,
            index: self.next_index as u16,
            total: self.data.len() as u32,
            chain: self.chain[1..].to_vec(),
            piece: Piece::of(&payload),
        };
        self.next_index += 1;
        Some(Fragment { message, payload })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.data.len().div_ceil(PIECE_BYTES_MAX) - self.next_index;
        (left, Some(left))
    }
}

impl ExactSizeIterator for Fragments<'_> {}

#[cfg(test)]
mod tests {
    use super::*;
    use common::ClientId;

    #[test]
    fn fragments_cover_the_data_in_order_and_name_the_rest_of_the_chain() {
        let request = RequestId { client: ClientId(5), seq: 9 };
        let handle = ChunkHandle(7);
        let chain = [StoreId(3), StoreId(1), StoreId(2)];

        for length in [0, 1, PIECE_BYTES_MAX, PIECE_BYTES_MAX + 1, 3 * PIECE_BYTES_MAX] {
            let data: Bytes = (0..length).map(|at| (at % 251) as u8).collect();
            let mut fragments = Fragments::new(request, handle, &chain, &data);
            assert_eq!(fragments.len(), data.chunks(PIECE_BYTES_MAX).len());

            for (index, part) in data.chunks(PIECE_BYTES_MAX).enumerate() {
                let message = ClientChunk::Push {
                    request,
                    handle,
                    index: index as u16,
                    total: length as u32,
                    chain: vec![StoreId(1), StoreId(2)],
                    piece: Piece::of(part),
                };
                assert_eq!(fragments.next(), Some(Fragment { message, payload: data.slice_ref(part) }));
            }
            assert_eq!(fragments.next(), None);
        }
    }
}
