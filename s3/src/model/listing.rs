//! Makes one page of an S3 listing from pages of the masters, which can be short or empty, and only know the
//! delimiter `/`.

use crate::http::request::is_reserved;
use client::objects::{OBJECT_PAGE_MAX, ObjectInfo, ObjectPage};

/// Minimum number of keys to request after skipping a common prefix.
const KEYS_AFTER_SKIP_MIN: usize = 16;

/// An object, or a common prefix if `info` is `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListItem {
    pub key: String,
    pub info: Option<ObjectInfo>,
}

/// The beginning of `key` up to the first delimiter after the prefix.
pub fn common_prefix<'a>(key: &'a str, prefix: &str, delimiter: &str) -> Option<&'a str> {
    let at = key.strip_prefix(prefix).filter(|_| !delimiter.is_empty())?.find(delimiter)?;
    Some(&key[..prefix.len() + at + delimiter.len()])
}

/// The parameters of the next listing request to the masters.
pub struct PageRequest {
    pub after: Vec<u8>,
    pub delimited: bool,
    pub limit: u32,
}

pub struct Pager<'a> {
    prefix: &'a str,
    delimiter: &'a str,
    marker: &'a str,
    max_items: usize,
    /// Holds up to `max_items + 1` items. The extra item shows that the page is truncated.
    items: Vec<ListItem>,
    /// The cursor for the next request; `None` at the end of the listing.
    cursor: Option<Vec<u8>>,
    keys_per_request: usize,
}

impl<'a> Pager<'a> {
    /// Starts a page of at most `max_items` items after `marker`.
    pub fn new(prefix: &'a str, delimiter: &'a str, marker: &'a str, max_items: usize) -> Pager<'a> {
        let after = Some(marker.into());
        let mut pager = Pager {
            prefix,
            delimiter,
            marker,
            max_items,
            items: vec![],
            cursor: after,
            keys_per_request: usize::MAX,
        };
        pager.skip_common_prefix(marker);
        pager
    }

    /// The next request to send; `None` when the page is complete.
    pub fn next_request(&self) -> Option<PageRequest> {
        let missing = self.max_items + 1 - self.items.len();
        let limit = missing.min(self.keys_per_request).min(OBJECT_PAGE_MAX as usize) as u32;
        let after = self.cursor.clone().filter(|_| missing > 0)?;
        Some(PageRequest { after, delimited: self.delimiter == "/", limit })
    }

    pub fn on_page(&mut self, page: ObjectPage) {
        let before = self.items.len();
        let last = page.items.last().map(|listed| listed.key.clone());
        for listed in page.items.into_iter().filter(|listed| !is_reserved(&listed.key)) {
            let item = match common_prefix(&listed.key, self.prefix, self.delimiter) {
                Some(group) => ListItem { key: group.into(), info: None },
                None => ListItem { key: listed.key, info: Some(listed.info) },
            };
            let previous = self.items.last().map_or(self.marker, |item| &item.key);
            if self.items.len() <= self.max_items && item.key.as_str() > previous {
                self.items.push(item);
            }
        }
        self.cursor = page.next;
        // Request fewer keys while many share a common prefix, since most would be discarded.
        self.keys_per_request =
            if last.is_some_and(|last| !is_reserved(&last) && self.skip_common_prefix(&last)) {
                KEYS_AFTER_SKIP_MIN.max(4 * (self.items.len() - before))
            } else {
                usize::MAX
            };
    }

    /// Moves the cursor past all keys with the same common prefix as `key`, and returns whether it did. For
    /// the delimiter `/` the masters do this themselves.
    fn skip_common_prefix(&mut self, key: &str) -> bool {
        let group = common_prefix(key, self.prefix, self.delimiter).filter(|_| self.delimiter != "/");
        let (Some(group), Some(after)) = (group, &mut self.cursor) else { return false };
        // UTF-8 never contains 0xff, so this cursor sorts after every key with the prefix.
        *after = [group.as_bytes(), &[0xff]].concat().max(std::mem::take(after));
        true
    }

    /// The items, and whether more follow.
    pub fn finish(mut self) -> (Vec<ListItem>, bool) {
        let is_truncated = self.items.len() > self.max_items && self.max_items > 0;
        self.items.truncate(self.max_items);
        (self.items, is_truncated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::conditions::tests::info;
    use client::objects::Listed;
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    /// All items of a listing, and whether they are groups.
    fn model(keys: &BTreeSet<String>, prefix: &str, delimiter: &str, after: &[u8]) -> Vec<(String, bool)> {
        let item = |rest: &str| match rest.split_once(delimiter) {
            Some((start, _)) if !delimiter.is_empty() => (format!("{prefix}{start}{delimiter}"), true),
            _ => (format!("{prefix}{rest}"), false),
        };
        let items: BTreeSet<_> = keys.iter().filter_map(|key| key.strip_prefix(prefix)).map(item).collect();
        items.into_iter().filter(|(key, _)| key.as_bytes() > after).collect()
    }

    /// The answer of masters that stop after `effort` items.
    fn answer(keys: &BTreeSet<String>, prefix: &str, question: PageRequest, effort: usize) -> ObjectPage {
        let mut all = model(keys, prefix, if question.delimited { "/" } else { "" }, &question.after);
        let count = effort.min(question.limit as usize);
        let has_more = all.len() >= count;
        all.truncate(count);
        let next = all.last().map_or(question.after, |(key, _)| key.clone().into());
        let items = all.into_iter().map(|(key, is_prefix)| Listed { key, is_prefix, info: info(0) });
        ObjectPage { items: items.collect(), next: has_more.then_some(next) }
    }

    proptest! {
        #[test]
        fn pages_add_up_to_the_listing(
            keys in btree_set("[ab/é-]{1,5}", 0..60),
            prefix in "[ab/]{0,2}",
            delimiter in "/|[ab/é-]{0,2}",
            start in "[ab/é-]{0,3}",
            max_items in 1..8usize,
            efforts in vec(0..9usize, 0..5),
        ) {
            let mut efforts = efforts.into_iter().chain([900]).cycle();
            let mut found = vec![];
            let mut marker = start.clone();
            for _ in 0..=keys.len() {
                let mut pager = Pager::new(&prefix, &delimiter, &marker, max_items);
                while let Some(question) = pager.next_request() {
                    pager.on_page(answer(&keys, &prefix, question, efforts.next().unwrap()));
                }
                let (items, is_truncated) = pager.finish();
                prop_assert!(items.len() == max_items || (items.len() < max_items && !is_truncated));
                prop_assert!(!items.is_empty() || found.is_empty());
                found.extend(items.iter().map(|item| (item.key.clone(), item.info.is_none())));
                let Some(last) = items.last().filter(|_| is_truncated) else { break };
                marker = last.key.clone();
            }
            prop_assert_eq!(found, model(&keys, &prefix, &delimiter, start.as_bytes()));
        }
    }

    #[test]
    fn a_large_group_is_skipped_and_uploads_are_hidden() {
        let keys =
            (0..5000).map(|n| format!("a-{n}")).chain(["b".into(), ".cairn-uploads/1".into()]).collect();
        let mut pager = Pager::new("", "-", "", 1000);
        let mut questions = 0;
        while let Some(question) = pager.next_request() {
            pager.on_page(answer(&keys, "", question, 900));
            questions += 1;
        }
        assert_eq!(pager.finish().0.iter().map(|item| &item.key).collect::<Vec<_>>(), ["a-", "b"]);
        assert_eq!(questions, 2);
    }
}
