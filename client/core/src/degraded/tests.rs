use super::*;
use common::ChunkHandle;

const EPOCH: Epoch = Epoch(5);
const ROW_BYTES: u32 = 8192;
/// The last row is shorter than the others.
const STRIP_BYTES: usize = 5 * 4096;

/// Each store has the number of its position, and is missing if that bit of `lost` is set.
fn plan(code: ErasureCode, epoch: Epoch, length: usize, lost: u32) -> Option<DecodingPlan> {
    let config = ChunkConfig {
        handle: ChunkHandle(7),
        epoch,
        primary: StoreId(0),
        members: (0..code.strips() as u32).map(StoreId).collect(),
        sealed: Some(length as u64),
        wait_ms: code.number().into(),
    };
    DecodingPlan::new(&config, length as u64, |store| (lost >> store.0) & 1 == 1)
}

fn used_buffer(len: usize) -> Vec<u8> {
    vec![0xAA; len]
}

/// All strips of a chunk, one after the other.
fn strips(code: ErasureCode) -> Bytes {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    let bytes = std::iter::successors(Some(1), next).map(|state| (state >> 56) as u8);
    let mut all: Vec<u8> = bytes.take(code.data() * STRIP_BYTES).collect();
    for position in code.data()..code.strips() {
        let combination = Combination::new(code, &Vec::from_iter(0..code.data()), position);
        let mut parity = used_buffer(STRIP_BYTES);
        for (source, strip) in all.chunks(STRIP_BYTES).take(code.data()).enumerate() {
            combination.add_part(source, strip, &mut parity);
        }
        all.extend(parity);
    }
    all.into()
}

/// Answers each window backwards. Returns the data, and the number of bytes that the stores have read.
fn decode(mut chunk: DegradedChunk<Vec<u8>>, strips: &Bytes, lost: u32) -> (Vec<u8>, usize) {
    let mut data = vec![];
    let mut read = 0;
    while !chunk.is_complete() {
        let window: Vec<_> = std::iter::from_fn(|| chunk.next_request()).collect();
        assert!((1..=REQUESTS_MAX).contains(&window.len()));
        assert_eq!(chunk.awaited_store(), window[0].store);
        for StripRequest { number, store, message } in window.into_iter().rev() {
            let ClientChunk::ReadStrip { offset, len, .. } = message else { panic!("{message:?}") };
            assert_eq!((lost >> store.0) & 1, 0, "{store} is missing");
            let start = store.0 as usize * STRIP_BYTES + offset as usize;
            chunk.on_data(number, strips.slice(start..start + len as usize), used_buffer).unwrap();
            read += len as usize;
        }
        while let Some(part) = chunk.take_data() {
            data.extend_from_slice(&part);
        }
    }
    (data, read)
}

#[test]
fn every_pattern_of_losses_is_decoded_without_reading_more_than_the_chunk() {
    for code in ErasureCode::ALL {
        let strips = strips(code);
        let coded = code.data() * STRIP_BYTES;
        for lost in 0_u32..(1 << code.strips()) {
            let lacks_data = (lost.trailing_zeros() as usize) < code.data();
            let is_decoded = lacks_data && code.parity() >= lost.count_ones() as usize;
            for length in [coded, coded - 5, coded - STRIP_BYTES] {
                let plan = plan(code, EPOCH, length, lost);
                assert_eq!(plan.is_some(), is_decoded, "{code} without {lost:b}");
                let Some(plan) = plan else { continue };
                let (data, read) = decode(plan.begin(EPOCH, coded as u64, ROW_BYTES).unwrap(), &strips, lost);
                assert!(data[..] == strips[..length] && read <= coded, "{code} without {lost:b}: {length}");
            }
        }
    }
}

#[test]
fn answers_that_do_not_fit_leave_the_chunk_to_the_stores() {
    let code: ErasureCode = "4+2".parse().unwrap();
    assert!(plan(code, Epoch(0), 100_000, 1).is_none());
    let begin = |epoch: Epoch, coded: u64| {
        plan(code, EPOCH, 100_000, 1).unwrap().begin::<Vec<u8>>(epoch, coded, ROW_BYTES)
    };
    assert!(begin(Epoch(6), 100_000).is_none());
    for coded in [0, 99_999, 200_000, u64::MAX] {
        assert!(begin(EPOCH, coded).is_none(), "{coded}");
    }

    let mut chunk = begin(EPOCH, 100_000).unwrap();
    let number = chunk.next_request().unwrap().number;
    assert_eq!(chunk.on_data(number, used_buffer(4096).into(), used_buffer), Err(WrongLength));
}
