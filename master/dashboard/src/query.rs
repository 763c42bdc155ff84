//! The query string of a page's address.

use percent_encoding::percent_decode_str;

#[derive(Clone, Copy, Default)]
pub struct Query<'a>(pub &'a str);

impl Query<'_> {
    /// The value of a form's field; empty if it is missing.
    pub fn field(self, name: &str) -> String {
        let encoded = self.0.split('&').find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let spaced = encoded.unwrap_or_default().replace('+', " ");
        percent_decode_str(&spaced).decode_utf8_lossy().into_owned()
    }

    /// Whether a row has all words of the search field, in any case.
    pub fn finds(self, row: &str) -> bool {
        let row = row.to_lowercase();
        self.field("q").to_lowercase().split_whitespace().all(|word| row.contains(word))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_needs_all_its_words() {
        let query = Query("quiet=1&q=Quota+%2Fa");
        assert!(query.finds("/a: QUOTA_LOW") && !query.finds("/b: QUOTA_LOW"));
        assert!(Query("").finds("anything"));
    }
}
