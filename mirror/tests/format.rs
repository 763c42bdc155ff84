//! Reads the sample stream as `STREAM.md` describes it, and fuzzes the parser with changed copies of it.
//! `SEED` chooses the changes, and `STREAMS` their number.

use common::checksum::crc32c;
use futures::{FutureExt, TryStreamExt};
use mirror::{FrameReader, Record, Stream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const START: &[u8] = b"CAIRNSND\x01\0\0\0";

/// The compressed frames of each stream in the sample.
fn sample() -> Vec<Vec<Vec<u8>>> {
    let file = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/format-1.cairn")).unwrap();
    let mut streams: Vec<Vec<Vec<u8>>> = vec![];
    let mut rest = &file[..];
    while !rest.is_empty() {
        if let Some(frames) = rest.strip_prefix(START) {
            streams.push(vec![]);
            rest = frames;
        }
        let (frame, later) = rest[8..].split_at(u32::from_le_bytes(*rest.first_chunk().unwrap()) as usize);
        streams.last_mut().unwrap().push(frame.into());
        rest = later;
    }
    assert!(streams.iter().flat_map(|frames| join(frames)).eq(file), "the checksums are not as described");
    streams
}

/// A stream of these frames, with valid checksums.
fn join(frames: &[Vec<u8>]) -> Vec<u8> {
    let mut stream = START.to_vec();
    let mut checksum = 0;
    for frame in frames {
        let len = frame.len() as u32;
        checksum = crc32c(&[checksum, len, crc32c(frame)].map(u32::to_le_bytes).concat());
        stream.extend_from_slice(&[&len.to_le_bytes()[..], &checksum.to_le_bytes(), frame].concat());
    }
    stream
}

fn parse(stream: Vec<u8>) -> mirror::Result<Vec<Record>> {
    let mut reader = FrameReader::new(std::io::Cursor::new(stream));
    let records = async { Stream::read(&mut reader).await?.checked()?.records.try_collect().await };
    records.now_or_never().expect("the input is in memory")
}

#[test]
fn the_sample_has_all_kinds_of_records() {
    let all = format!("{:?}", Vec::from_iter(sample().iter().map(|frames| parse(join(frames)).unwrap())));
    let kinds =
        "Shrink Remove Detach Attach MakeDirectory Link Inode Truncate Data Zeros Hole Symlink ContentTag";
    kinds.split(' ').for_each(|kind| assert!(all.contains(kind), "{kind}"));
}

#[test]
fn each_cut_and_each_changed_byte_is_refused() {
    let good = join(&sample()[1]);
    for at in 0..good.len() {
        let mut changed = good.clone();
        changed[at] ^= 1 << (at % 8);
        assert!(parse(changed).is_err(), "byte {at}");
        assert!(parse(good[..at].to_vec()).unwrap_err().to_string().contains("ends early"), "byte {at}");
    }
}

#[test]
fn a_frame_does_not_decompress_beyond_its_limit() {
    let bomb = zstd::bulk::compress(&vec![0; (2 << 20) + 1], 1).unwrap();
    assert!(parse(join(&[bomb])).unwrap_err().to_string().contains("2 MiB or less"));
}

#[test]
fn changed_records_with_valid_checksums_cause_no_panic_and_no_path_that_leads_out() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seed = number("SEED").unwrap_or_else(rand::random);
    let count = number("STREAMS").unwrap_or(1000);
    println!("SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let streams = sample();
    let mut accepted = 0;
    for _ in 0..count {
        let mut frames = streams[rng.random_range(0..streams.len())].clone();
        let frame = rng.random_range(0..frames.len());
        let plain = zstd::bulk::decompress(&frames[frame], 2 << 20).unwrap();
        let mut messages = vec![];
        let mut rest = &plain[..];
        while let Some((len, later)) = rest.split_first_chunk() {
            let (message, later) = later.split_at(u32::from_le_bytes(*len) as usize);
            messages.push(message.to_vec());
            rest = later;
        }
        for _ in 0..rng.random_range(1..4) {
            let [one, other] = [(); 2].map(|()| rng.random_range(0..messages.len()));
            // The structure of a record is in its first bytes.
            let at = rng.random_range(0..messages[one].len().min(100));
            match rng.random_range(0..6) {
                0 => messages.swap(one, other),
                1 => messages[one].truncate(at + 1),
                2 => drop(messages[one].splice(at..=at, [253].into_iter().chain([255; 8]))),
                3 => messages[one][at] = rng.random(),
                _ => messages[one][at] = b"./@\0\x01"[rng.random_range(0..5)],
            }
        }
        let messages =
            Vec::from_iter(messages.iter().map(|it| [&(it.len() as u32).to_le_bytes()[..], it].concat()));
        frames[frame] = zstd::bulk::compress(&messages.concat(), 1).unwrap();
        let Ok(records) = parse(join(&frames)) else { continue };
        accepted += 1;
        for record in &records[..records.len() - 1] {
            let Record::Change(change) = record else { continue };
            let leads_out =
                change.path.split(|byte| *byte == b'/').any(|name| [&b""[..], b".", b".."].contains(&name));
            assert!(!leads_out, "{change:?}");
        }
    }
    println!("{accepted} of {count} changed streams are valid");
    assert!(0 < accepted && accepted < count);
}
