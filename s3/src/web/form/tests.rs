//! Forms in any pieces, damaged forms, and forms without an end.

use super::*;
use crate::edit::{edit, text};
use crate::http::request::tests::head;
use futures::{StreamExt, stream};
use proptest::collection::btree_map;
use proptest::prelude::*;

/// Much of this looks like the beginning of a boundary.
const IN_DATA: &[&str] =
    &["a", "\r", "\n", "\r\n", "-", "--", "\r\n--", "\r\n--bound", "\"", "é", "\r\n\r\n"];
const IN_MARKUP: &[&str] =
    &["\r\n", "--", "--boundary", "\r\n--boundary--", "\"", "\\", ";", "=", ":", " ", "\0"];

fn start(name: &str) -> String {
    format!(
        "--boundary\r\nContent-Disposition: form-data; name=\"{name}\"; filename=\"C:\\d\\f.txt\"\r\n\r\n"
    )
}

fn written(fields: &BTreeMap<String, String>, file: &str) -> String {
    let fields = fields.iter().map(|(name, value)| format!("{}{value}\r\n", start(name)));
    format!(
        "{}{}{file}\r\n{}ignored\r\n--boundary--",
        fields.collect::<String>(),
        start("File"),
        start("late")
    )
}

fn read(pieces: impl Iterator<Item = Bytes> + Send) -> Result<(Fields, Vec<u8>)> {
    let head = head("POST /b", &[("content-type", "multipart/form-data; boundary=boundary")]);
    let all = async {
        let (fields, mut form) = Form::begin(&head, stream::iter(pieces.map(Ok)).boxed()).await?;
        let mut file = vec![];
        while let Some(data) = form.next().await? {
            file.extend_from_slice(&data);
        }
        form.finish().await.map(|()| (fields, file))
    };
    all.now_or_never().expect("it waits for nothing but its body")
}

fn read_in_pieces(body: &[u8], piece_bytes: usize) -> Result<(Fields, Vec<u8>)> {
    read(body.chunks(piece_bytes).map(Bytes::copy_from_slice))
}

fn fields() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map("[a-d-]{1,3}", text(IN_DATA, 4).prop_map(without_boundary), 0..4)
}

fn without_boundary(text: String) -> String {
    text.replace("bounda", "bound")
}

#[test]
fn a_form_without_an_end_is_refused_after_a_few_bytes() {
    let after_file = format!("{}data\r\n{}", start("file"), start("a"));
    for beginning in [String::new(), "--boundary\r\nA: ".into(), "--boundary".into(), start("a"), after_file]
    {
        let mut taken = 0;
        let endless = std::iter::repeat_n(Bytes::from(vec![b' '; 1024]), 1000).inspect(|_| taken += 1024);
        let error = read([Bytes::from(beginning)].into_iter().chain(endless)).unwrap_err();
        assert_eq!(error.kind, Kind::MaxPostPreDataLengthExceededError);
        assert!(taken <= FIELDS_BYTES_MAX);
    }
}

#[test]
fn the_limits_are_for_the_fields_and_not_for_the_file() {
    let with = |count: usize| {
        let fields = (0..count).map(|n| (n.to_string(), String::new())).collect();
        read_in_pieces(written(&fields, &"x".repeat(4 * FIELDS_BYTES_MAX)).as_bytes(), usize::MAX).is_ok()
    };
    assert_eq!([with(FIELDS_MAX), with(FIELDS_MAX + 1)], [true, false]);
}

#[test]
fn the_key_gets_the_name_of_the_file_and_no_field_comes_twice() {
    let key = |fields: &[(&str, &str)]| {
        let fields = fields.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        let read = read_in_pieces(written(&fields, "").as_bytes(), 100);
        read.map(|(fields, _)| fields.0["key"].clone()).map_err(|error| error.kind)
    };
    assert_eq!(key(&[("Key", "up/${filename}")]), Ok("up/f.txt".into()));
    assert_eq!(key(&[("key", &FILENAME_VARIABLE.repeat(1000))]), Err(Kind::KeyTooLongError));
    assert_eq!(key(&[("Key", "a"), ("key", "b")]), Err(Kind::MalformedPOSTRequest));
}

proptest! {
    #[test]
    fn a_form_is_read_as_it_was_written_in_whatever_pieces_it_arrives(
        fields in fields(),
        file in text(IN_DATA, 12).prop_map(without_boundary),
        piece_bytes in prop_oneof![1..20usize, 20..500usize],
    ) {
        let found = read_in_pieces(written(&fields, &file).as_bytes(), piece_bytes);
        prop_assert_eq!(found, Ok((Fields(fields), file.into_bytes())));
    }

    #[test]
    fn no_beginning_of_a_form_is_a_form(fields in fields(), cut: usize) {
        let body = written(&fields, "data");
        prop_assert!(read_in_pieces(&body.as_bytes()[..cut % body.len()], 50).is_err());
    }

    #[test]
    fn a_damaged_form_means_the_same_in_all_pieces(fields in fields(), edit in edit(IN_MARKUP), bytes in 1..50usize) {
        let body = edit.of_bytes(written(&fields, "data").as_bytes());
        let whole = read_in_pieces(&body, usize::MAX).ok();
        prop_assert_eq!(&read_in_pieces(&body, bytes).ok(), &whole);
        if let Some((fields, _)) = whole {
            prop_assert!(fields.to_put_head(&head("POST /b", &[])).is_ok_and(|head| head.headers.is_empty()));
        }
    }
}
