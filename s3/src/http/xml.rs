//! Writes the documents of answers, and reads those of requests.

use crate::http::error::{Error, Kind, Result, quoted};
use client::objects::is_outside_xml;
use quick_xml::Reader;
use quick_xml::escape::resolve_xml_entity;
use quick_xml::events::attributes::Attribute;
use quick_xml::events::{BytesStart, Event};
use std::fmt::{self, Display, Write};

/// What each document begins with.
pub const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";
/// Maximum number of fields of one element in a request.
const FIELDS_MAX: usize = 12;
/// Maximum size of all text in a request. Responses echo it, and escaping can make it six times as long.
const TEXT_BYTES_MAX: usize = 2 << 20;
/// Limits of a small document: the number of its elements, their depth, and the length of their names.
const ELEMENTS_MAX: usize = 200;
const DEPTH_MAX: usize = 6;
const NAME_BYTES_MAX: usize = 64;

pub struct Xml {
    root: &'static str,
    text: String,
}

impl Xml {
    pub fn new(root: &'static str) -> Xml {
        Xml { root, text: format!("<{root} xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">") }
    }

    pub fn without_namespace(root: &'static str) -> Xml {
        Xml { root, text: format!("<{root}>") }
    }

    /// Adds an element with text.
    pub fn text(&mut self, name: &str, value: impl Display) -> &mut Xml {
        self.element(name, |xml| {
            write!(EscapingWriter(&mut xml.text), "{value}").expect("writing to memory does not fail");
        })
    }

    pub fn optional(&mut self, name: &str, value: Option<impl Display>) -> &mut Xml {
        self.repeated(name, value)
    }

    /// Adds an element for each value.
    pub fn repeated(&mut self, name: &str, values: impl IntoIterator<Item = impl Display>) -> &mut Xml {
        values.into_iter().fold(self, |xml, value| xml.text(name, value))
    }

    /// Adds an element with child elements.
    pub fn element(&mut self, name: &str, content: impl FnOnce(&mut Xml)) -> &mut Xml {
        self.text.extend(["<", name, ">"]);
        content(self);
        self.text.extend(["</", name, ">"]);
        self
    }

    /// Adds constant markup without escaping it.
    pub fn markup(&mut self, markup: &'static str) -> &mut Xml {
        self.text.push_str(markup);
        self
    }

    /// The document, without the declaration.
    pub fn finish(mut self) -> String {
        self.text.extend(["</", self.root, ">"]);
        self.text
    }
}

struct EscapingWriter<'a>(&'a mut String);

impl Write for EscapingWriter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let is_plain = |byte: u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'<' | b'>' | b'&' | b'"');
        let mut rest = text;
        loop {
            // Copy plain text in runs: copying by character would take a fifth of a listing's time.
            let (plain, other) = rest.split_at(rest.bytes().take_while(|byte| is_plain(*byte)).count());
            self.0.push_str(plain);
            let Some(c) = other.chars().next() else { return Ok(()) };
            rest = &other[c.len_utf8()..];
            match c {
                '<' => self.0.push_str("&lt;"),
                '>' => self.0.push_str("&gt;"),
                '&' => self.0.push_str("&amp;"),
                '"' => self.0.push_str("&quot;"),
                // XML parsers normalize or refuse raw control characters. Escaped, they cannot turn one key
                // into another.
                '\0'..='\x1f' | '\u{7f}'..='\u{9f}' | '\u{2028}' => {
                    write!(self.0, "&#x{:x};", u32::from(c))?;
                }
                // XML forbids these characters even when escaped. Listings omit such keys unless they are
                // URL-encoded.
                _ if is_outside_xml(c) => self.0.push(char::REPLACEMENT_CHARACTER),
                _ => self.0.push(c),
            }
        }
    }
}

/// Elements that contain only text, by their names.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Fields(Vec<(String, String)>);

impl Fields {
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    fn add(&mut self, name: &str, value: String) -> Result<()> {
        if self.0.len() == FIELDS_MAX || self.get(name).is_some() {
            return Err(malformed("an element is repeated, or there are too many"));
        }
        self.0.push((name.into(), value));
        Ok(())
    }
}

/// The document of a request: fields, and a list of items with fields of their own.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ListDocument {
    pub fields: Fields,
    pub items: Vec<Fields>,
}

impl ListDocument {
    /// Reads an element `root` with 1 to `max_items` elements `item`. Spaces in text stay, since keys can
    /// have them.
    pub fn parse(body: &[u8], root: &str, item: &str, max_items: usize) -> Result<ListDocument> {
        let mut reader = Reader::from_str(str::from_utf8(body).map_err(malformed)?);
        reader.config_mut().expand_empty_elements = true;
        let mut document = ListDocument::default();
        let mut text = String::new();
        let mut depth = 0;
        let mut is_in_item = false;
        let mut has_ended = false;
        let mut text_bytes = 0;
        loop {
            match reader.read_event().map_err(malformed)? {
                Event::Start(start) => {
                    let name = start.local_name().into_inner();
                    match depth {
                        0 if name == root && !has_ended => {}
                        1 if name == item && document.items.len() == max_items => {
                            return Err(malformed(format!("it has more than {max_items} elements {item}")));
                        }
                        1 if name == item => {
                            document.items.push(Fields::default());
                            is_in_item = true;
                        }
                        1 => is_in_item = false,
                        2 if is_in_item => {}
                        _ => return Err(malformed(format!("it is no {root} with a list of {item}"))),
                    }
                    depth += 1;
                    text.clear();
                }
                Event::End(end) => {
                    let name = end.local_name().into_inner();
                    let text = std::mem::take(&mut text);
                    text_bytes += text.len();
                    if text_bytes > TEXT_BYTES_MAX {
                        return Err(malformed("it has more than 2 MiB of text"));
                    }
                    match (depth, document.items.last_mut()) {
                        (3, Some(item)) => item.add(name, text)?,
                        (2, _) if !is_in_item => document.fields.add(name, text)?,
                        _ => has_ended = depth == 1,
                    }
                    depth -= 1;
                }
                Event::Eof if has_ended && !document.items.is_empty() => return Ok(document),
                Event::Eof => return Err(malformed(format!("it is not complete, or has no {item}"))),
                other => add_text(&mut text, other)?,
            }
        }
    }
}

/// Reads a small document of any shape. Returns the path and the text of each element within `root`, in the
/// order in which the elements end.
pub fn parse_elements(body: &[u8], root: &str) -> Result<Vec<(String, String)>> {
    read_elements(body, root, ELEMENTS_MAX, |_, _| Ok(()))
}

/// Like `parse_elements`, but refuses what that ignores: attributes, and text before a child element.
pub fn parse_elements_strictly(
    body: &[u8],
    root: &str,
    elements_max: usize,
) -> Result<Vec<(String, String)>> {
    read_elements(body, root, elements_max, |start, before| {
        let name = start.local_name().into_inner();
        if !before.trim().is_empty() {
            return Err(malformed(format!("the text {} stands before {name}", quoted(before.trim()))));
        }
        // The root can have further ones that name its schema.
        let is_namespace = |attribute: Attribute| attribute.key.as_namespace_binding().is_some();
        if name != root && !start.attributes().all(|attribute| attribute.is_ok_and(is_namespace)) {
            return Err(malformed(format!("{name} has an attribute; use elements instead")));
        }
        Ok(())
    })
}

/// `check` gets each start tag, and the text before it.
fn read_elements(
    body: &[u8],
    root: &str,
    elements_max: usize,
    check: impl Fn(&BytesStart, &str) -> Result<()>,
) -> Result<Vec<(String, String)>> {
    let mut reader = Reader::from_str(str::from_utf8(body).map_err(malformed)?);
    reader.config_mut().expand_empty_elements = true;
    let mut found = vec![];
    let mut path = Vec::<String>::new();
    let mut text = String::new();
    let mut has_ended = false;
    loop {
        match reader.read_event().map_err(malformed)? {
            Event::Start(start) => {
                let name = start.local_name().into_inner();
                if has_ended || (path.is_empty() && name != root) {
                    return Err(malformed(format!("it is no {root}")));
                }
                if path.len() == DEPTH_MAX || found.len() >= elements_max || name.len() > NAME_BYTES_MAX {
                    return Err(malformed("it has too many elements, or one with too long a name"));
                }
                check(&start, &text)?;
                path.push(name.into());
                text.clear();
            }
            Event::End(_) => {
                has_ended = path.len() <= 1;
                if !has_ended {
                    found.push((path[1..].join("/"), std::mem::take(&mut text)));
                }
                path.pop();
            }
            Event::Eof if has_ended => return Ok(found),
            Event::Eof => return Err(malformed("it is not complete")),
            other => add_text(&mut text, other)?,
        }
    }
}

/// Handles what lies between the tags of a document.
fn add_text(text: &mut String, event: Event) -> Result<()> {
    match event {
        Event::Text(part) => text.push_str(&part.xml10_content()),
        Event::CData(part) => text.push_str(&part.xml10_content()),
        Event::GeneralRef(reference) => match reference.resolve_char_ref().map_err(malformed)? {
            Some(c) => text.push(c),
            None => text.push_str(resolve_xml_entity(&reference).ok_or_else(|| malformed("unknown entity"))?),
        },
        Event::Decl(_) | Event::Comment(_) | Event::PI(_) => {}
        _ => return Err(malformed("it has a DOCTYPE")),
    }
    Ok(())
}

pub fn malformed(why: impl Display) -> Error {
    let why: String = why.to_string().chars().take(200).collect();
    Kind::MalformedXML.because(format!("the XML of the request cannot be used: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(text: &str) -> Result<ListDocument> {
        ListDocument::parse(text.as_bytes(), "D", "O", 3)
    }

    #[test]
    fn text_keeps_its_spaces_and_loses_its_entities() {
        let text = "<?xml version='1.0'?>\n<s:D xmlns:s='x'> <Q>true</Q>\n<O><K> a&amp;&#34;&#x41;<![CDATA[<]]> </K><V/></O></s:D>";
        let document = parse(text).unwrap();
        assert_eq!(document.fields.get("Q"), Some("true"));
        assert_eq!((document.items[0].get("K"), document.items[0].get("V")), (Some(" a&\"A< "), Some("")));
    }

    #[test]
    fn more_text_than_any_list_needs_is_refused() {
        let with = |bytes| parse(&format!("<D><O><K>{0}</K></O><O><K>{0}</K></O></D>", "\"".repeat(bytes)));
        assert_eq!([TEXT_BYTES_MAX / 2, TEXT_BYTES_MAX / 2 + 1].map(|n| with(n).is_ok()), [true, false]);
    }

    #[test]
    fn characters_that_xml_cannot_express_are_replaced() {
        let mut xml = Xml::new("D");
        xml.text("K", "\u{9b}\u{fffe}\u{ffff}");
        assert!(xml.finish().contains("<K>&#x9b;\u{fffd}\u{fffd}</K>"));
    }

    #[test]
    fn other_shapes_are_refused() {
        let wrong =
            ["", "<D/>", "<E><O/></E>", "<D><O/><O/><O/><O/></D>", "<D><O/></D><D/>", "<D><O/>", "</D>"];
        let wrong_items = ["<K>a<b/></K>", "<K>a</K><K>b</K>", "<K>&x;</K>", "<K>a</L>"];
        let wrong_items = wrong_items.map(|item| format!("<D><O>{item}</O></D>"));
        let with_entities = "<!DOCTYPE D [<!ENTITY a 'b'>]><D><O/></D>";
        for text in wrong.into_iter().chain(wrong_items.iter().map(String::as_str)).chain([with_entities]) {
            assert_eq!(parse(text).unwrap_err().kind, Kind::MalformedXML, "{text}");
        }
    }

    #[test]
    fn a_small_document_has_limits() {
        let read = |inner: &str| parse_elements(format!("<D>{inner}</D>").as_bytes(), "D");
        assert_eq!(
            read("<a><b>1</b></a>").unwrap(),
            [("a/b".into(), "1".into()), ("a".into(), String::new())]
        );
        let deep = "<a>".repeat(6) + &"</a>".repeat(6);
        let long = format!("<{}/>", "a".repeat(65));
        for wrong in [deep, long, "<a/>".repeat(201), "</D><D>".into()] {
            assert_eq!(read(&wrong).unwrap_err().kind, Kind::MalformedXML, "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn any_text_stays_text_and_no_beginning_is_a_document(key in "([^\\x00\\u{fffe}\\u{ffff}]|[<>&\"\r\n ])*", cut: usize) {
            let mut xml = Xml::new("D");
            xml.element("O", |xml| {
                xml.text("K", &key);
            });
            let text = xml.finish();
            let document = parse(&text).unwrap();
            prop_assert_eq!(document.items[0].get("K"), Some(&*key));
            prop_assert!(ListDocument::parse(&text.as_bytes()[..cut % text.len()], "D", "O", 3).is_err());
        }

        #[test]
        fn no_markup_causes_a_panic(text in "(<D>)?(</?[DOK]/?>|&#?x?[0-9a-f]{0,9};|<!\\[CDATA\\[|]]>|<!--|<\\?|.){0,20}") {
            prop_assert!(parse(&text).map_or(true, |document| document.items.len() <= 3));
        }
    }
}
