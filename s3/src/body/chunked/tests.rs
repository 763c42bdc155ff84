//! The literal signatures are those of the examples in the documentation of Amazon S3.

use super::*;
use crate::auth::signature::PayloadAuth;
use crate::auth::signature::tests::{CHUNKED_SIGNATURES, chunked_example, sha256, sign};
use crate::edit::edit;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use std::sync::LazyLock;

const LENGTH: usize = 66_560;
const SIGNATURES: [[&str; 3]; 2] = [
    [
        "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
        "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
        "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
    ],
    [
        "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2",
        "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7",
        "2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992",
    ],
];
const TRAILER: &str = "x-amz-checksum-crc32c:sOO8/Q==\r\n\
    x-amz-trailer-signature:d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435\r\n";

type Decoded = (Vec<u8>, Option<(String, String)>);

fn example(has_trailer: bool) -> String {
    let [first, second, last] = SIGNATURES[usize::from(has_trailer)];
    let large = "a".repeat(65_536);
    let small = "a".repeat(1024);
    let trailer = if has_trailer { TRAILER } else { "" };
    format!(
        "10000;chunk-signature={first}\r\n{large}\r\n400;chunk-signature={second}\r\n{small}\r\n\
         0;chunk-signature={last}\r\n{trailer}\r\n"
    )
}

/// Decodes a body that arrives in pieces of these sizes.
fn decode(mut decoder: Decoder, body: &[u8], sizes: &[usize]) -> Result<Decoded> {
    let mut body = Bytes::copy_from_slice(body);
    let mut sizes = sizes.iter().cycle();
    let mut all = vec![];
    while !body.is_empty() {
        let mut input = body.split_to(body.len().min(*sizes.next().unwrap()));
        while let Some(data) = decoder.next(&mut input)? {
            all.extend_from_slice(&data);
        }
        assert!(decoder.line_buffer.len() <= LINE_BYTES_MAX);
    }
    Ok((all, decoder.finish()?))
}

/// For a body of this length after one of the published requests.
fn signed_decoder(length: usize, has_trailer: bool) -> Decoder {
    static PAYLOADS: LazyLock<[PayloadAuth; 2]> = LazyLock::new(|| [false, true].map(chunked_example));
    let PayloadAuth::Chunks { signer, has_trailer } = &PAYLOADS[usize::from(has_trailer)] else {
        panic!("no chunks")
    };
    Decoder::new(length as u64, signer.clone(), *has_trailer)
}

fn decode_example(has_trailer: bool, body: &[u8], sizes: &[usize]) -> Result<Decoded> {
    decode(signed_decoder(LENGTH, has_trailer), body, sizes)
}

/// A chunk or a line of the trailer.
#[derive(Clone, PartialEq)]
struct Frame {
    bytes: Vec<u8>,
    data_bytes: usize,
}

fn chunks() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let byte = proptest::sample::select(&b"0a;\r\n\xff"[..]);
    vec(vec(byte, 1..20), 0..4)
}

/// Signs a body as a client does. Also returns the signatures.
fn signed(chunks: &[Vec<u8>], trailer: Option<u32>) -> (Vec<Frame>, Vec<String>) {
    const SCOPE: &str = "20130524/us-east-1/s3/aws4_request";
    let mut signatures = vec![CHUNKED_SIGNATURES[usize::from(trailer.is_some())].to_owned()];
    let mut next = |part: &str, digests: String| {
        let previous = signatures.last().unwrap();
        let signature = sign(
            SCOPE,
            &format!("AWS4-HMAC-SHA256-{part}\n20130524T000000Z\n{SCOPE}\n{previous}\n{digests}"),
        );
        signatures.push(signature.clone());
        signature
    };
    let mut frames = vec![];
    for data in chunks.iter().map(Vec::as_slice).chain([&[][..]]) {
        let signature = next("PAYLOAD", format!("{}\n{}", sha256(""), sha256(data)));
        let line = format!("{:x};chunk-signature={signature}\r\n", data.len());
        let end = if data.is_empty() { "" } else { "\r\n" };
        frames
            .push(Frame { bytes: [line.as_bytes(), data, end.as_bytes()].concat(), data_bytes: data.len() });
    }
    if let Some(value) = trailer {
        let signature = next("TRAILER", sha256(format!("name:{value}\n")));
        let lines = [format!("name:{value}\r\n"), format!("x-amz-trailer-signature:{signature}\r\n")];
        frames.extend(lines.map(|line| Frame { bytes: line.into(), data_bytes: 0 }));
    }
    (frames, signatures.split_off(1))
}

fn body_of(frames: &[Frame]) -> Vec<u8> {
    frames.iter().map(|frame| &frame.bytes[..]).chain([&b"\r\n"[..]]).collect::<Vec<_>>().concat()
}

fn decoded(chunks: &[Vec<u8>], trailer: Option<u32>) -> Decoded {
    (chunks.concat(), trailer.map(|value| ("name".into(), value.to_string())))
}

#[test]
fn the_published_bodies_are_decoded_in_pieces_of_any_size() {
    for (has_trailer, size) in
        [false, true].into_iter().flat_map(|t| [1, 2, 85, 1 << 20].map(|size| (t, size)))
    {
        let trailer = has_trailer.then(|| ("x-amz-checksum-crc32c".into(), "sOO8/Q==".into()));
        let decoded = decode_example(has_trailer, example(has_trailer).as_bytes(), &[size]);
        assert!(decoded == Ok((vec![b'a'; LENGTH], trailer)), "{has_trailer} {size}");
    }
    let of_minio = example(true).replace("==\r\n", "==\n\r\n");
    assert!(decode_example(true, of_minio.as_bytes(), &[999]).is_ok());
}

#[test]
fn a_signed_body_is_refused_if_a_byte_is_changed_or_it_is_cut() {
    for has_trailer in [false, true] {
        let body = example(has_trailer).into_bytes();
        let is_amid_data = |at: usize| at > 1 && body[at - 2..].starts_with(b"aaaaa");
        for at in (0..body.len()).filter(|at| !is_amid_data(*at) || at.is_multiple_of(9973)) {
            for byte in [body[at] ^ 1, b'\n'].into_iter().filter(|byte| *byte != body[at]) {
                let mut changed = body.clone();
                changed[at] = byte;
                assert!(decode_example(has_trailer, &changed, &[1 << 20]).is_err(), "{at} {byte}");
            }
            // Only the last empty line may be missing.
            let is_whole = at == body.len() - 2;
            assert_eq!(decode_example(has_trailer, &body[..at], &[1 << 20]).is_ok(), is_whole, "{at}");
        }
    }
}

#[test]
fn a_huge_chunk_is_passed_on_as_it_comes() {
    let mut decoder = Decoder::new(5 << 30, None, true);
    assert_eq!(decoder.next(&mut Bytes::from("140000000\r\nabc")), Ok(Some("abc".into())));
}

proptest! {
    #[test]
    fn unsigned_chunks_give_their_data_if_it_has_the_announced_length(
        chunks in vec(vec(any::<u8>(), 1..40), 0..6),
        sizes in vec(1..30usize, 1..5),
    ) {
        let framed = chunks.iter().map(|data| [format!("{:x}\r\n", data.len()).as_bytes(), data, b"\r\n"].concat());
        let body = [framed.collect::<Vec<_>>().concat(), b"0\r\nName: value\r\n\r\n".to_vec()].concat();
        let data = chunks.concat();
        let length = chunks.concat().len() as u64;
        let with_length = |length| decode(Decoder::new(length, None, true), &body, &sizes);
        prop_assert_eq!(with_length(length), Ok((data, Some(("name".into(), "value".into())))));
        prop_assert!(with_length(length + 1).is_err() && with_length(length.wrapping_sub(1)).is_err());
    }

    #[test]
    fn the_result_of_any_input_does_not_depend_on_its_pieces(
        body in "([0-3]\r\n|[0-3f]{1,17}|\r\n|\n|a:b|x{600}|.){0,12}",
        length in 0..4u64,
        sizes in vec(1..9usize, 1..5),
    ) {
        let in_pieces = |sizes: &[usize]| decode(Decoder::new(length, None, true), body.as_bytes(), sizes);
        prop_assert_eq!(in_pieces(&sizes), in_pieces(&[usize::MAX]));
    }

    #[test]
    fn signed_chunks_give_their_data_unless_one_is_left_out_repeated_or_moved(
        chunks in chunks(),
        trailer in any::<Option<u32>>(),
        change in 0..4,
        a in any::<Index>(),
        b in any::<Index>(),
        sizes in vec(1..200usize, 1..4),
    ) {
        let (frames, _) = signed(&chunks, trailer);
        let mut sent = frames.clone();
        let a = a.index(frames.len());
        let b = b.index(frames.len());
        match change {
            0 => drop(sent.remove(a)),
            1 => sent.insert(b, frames[a].clone()),
            2 => sent.swap(a, b),
            _ => {}
        }
        // The length fits, so that only the signatures can show the change.
        let decoder = signed_decoder(sent.iter().map(|frame| frame.data_bytes).sum(), trailer.is_some());
        let expected = (sent == frames).then(|| decoded(&chunks, trailer));
        prop_assert_eq!(decode(decoder, &body_of(&sent), &sizes).ok(), expected);
    }

    #[test]
    fn a_changed_signed_body_is_refused_unless_only_its_framing_differs(
        chunks in chunks(),
        trailer in any::<Option<u32>>(),
        edit in edit(&["0", "1", "a", "A", "+", " ", ";", ":", "\r", "\n", "\r\n", "a:b\r\n", "0\r\n", "é"]),
        size in 1..400usize,
    ) {
        let (frames, signatures) = signed(&chunks, trailer);
        let body = edit.of_bytes(&body_of(&frames));
        let expected = decoded(&chunks, trailer);
        if let Ok(found) = decode(signed_decoder(expected.0.len(), trailer.is_some()), &body, &[size]) {
            prop_assert_eq!(found, expected);
            let text = String::from_utf8_lossy(&body);
            prop_assert!(signatures.iter().all(|signature| text.contains(signature)));
        }
    }
}
