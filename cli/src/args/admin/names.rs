//! Parsers for server names, store names, and counts.

use crate::args::store_id;
use common::{ServerId, StoreId};

/// A chunkserver as named on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerName {
    Id(ServerId),
    Host(String),
}

impl ServerName {
    /// The store that this name can also mean: a host may be called `s2`.
    pub fn as_store(&self) -> Option<StoreId> {
        let ServerName::Host(host) = self else { return None };
        store_id(host).ok().map(StoreId)
    }
}

/// A store, or all stores of a chunkserver, as named on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreName {
    Store(StoreId),
    AllOf(ServerName),
}

fn server_id(text: &str) -> Option<ServerId> {
    let text = text.to_ascii_lowercase();
    text.strip_prefix("cs").unwrap_or(&text).parse().ok().map(ServerId)
}

/// Parses `cs2`, `2`, or a host name.
pub fn server_name(text: &str) -> Result<ServerName, String> {
    match server_id(text) {
        None if text.is_empty() => Err("a server is named as `admin servers` shows it: cs2".into()),
        id => Ok(id.map_or_else(|| ServerName::Host(text.into()), ServerName::Id)),
    }
}

/// Parses a store (`s3`, `3`), a chunkserver (`cs2`) or a host name.
pub fn store_name(text: &str) -> Result<StoreName, String> {
    let store = store_id(text).map(|id| StoreName::Store(StoreId(id)));
    store.or_else(|why| server_name(text).map(StoreName::AllOf).map_err(|_| why))
}

/// Parses `store:s3`, or the name of a server. Only the cluster knows whether `s3` is a store or a host.
pub fn drained_name(text: &str) -> Result<StoreName, String> {
    match text.strip_prefix("store:") {
        Some(store) => store_id(store).map(|id| StoreName::Store(StoreId(id))),
        None => server_name(text).map(StoreName::AllOf),
    }
}

/// Parses a count such as `5000`, `200k` or `1M`.
pub fn count(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let power = ["", "k", "m", "g"].iter().position(|unit| unit.eq_ignore_ascii_case(&text[digits.len()..]));
    let count = power.and_then(|power| digits.parse::<u64>().ok()?.checked_mul(1000u64.pow(power as u32)));
    count.ok_or_else(|| "a count is a whole number, such as 5000, 200k or 1M".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_people_type_is_understood() {
        assert_eq!(["5000", "200k", "1M"].map(count), [Ok(5000), Ok(200_000), Ok(1_000_000)]);
        assert!(["", "M", "1.5M", "1MiB", "99999999999G"].map(count).iter().all(Result::is_err));
        assert_eq!(["CS2", "2"].map(server_name), [2, 2].map(|id| Ok(ServerName::Id(ServerId(id)))));
        assert_eq!(server_name("cs2.example"), Ok(ServerName::Host("cs2.example".into())));
        assert_eq!(
            ["S3", "cs3"].map(store_name),
            [Ok(StoreName::Store(StoreId(3))), Ok(StoreName::AllOf(ServerName::Id(ServerId(3))))]
        );
        let stores = ["s03", "3", "node3"].map(|text| server_name(text).unwrap().as_store());
        assert_eq!(stores, [Some(StoreId(3)), None, None]);
        assert_eq!(["3", "store:s3", "node3"].map(drained_name), ["cs3", "s3", "node3"].map(store_name));
        assert_eq!(store_name("store3"), Ok(StoreName::AllOf(ServerName::Host("store3".into()))));
    }
}
