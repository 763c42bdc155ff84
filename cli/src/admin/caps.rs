//! `cairn admin client limit` and `cairn admin background`: show, set and remove caps.

use crate::admin::certificates::find_client;
use crate::args::Background;
use crate::support::output::{format_bytes, notice, print_as, print_json, printable};
use client::{Cap, CapItem, Capped, Client};
use common::{ClientNumber, Principal};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The first release that obeys caps.
const OBEYS_SINCE: [u64; 2] = [0, 7];

/// Sets the rates that `new` names, or removes all, and prints the cap of a client or an S3 key.
pub async fn of_client(
    client: &Client,
    name: &str,
    new: Cap,
    remove: bool,
    json: bool,
) -> anyhow::Result<()> {
    let number = find_client(client, name).await?;
    let (cap, is_changed) = change(client, Capped::Client(number), new, remove).await?;
    let mut object = as_json(name, cap);
    if is_changed {
        let earlier =
            if cap == Cap::NONE { BTreeSet::new() } else { earlier_processes(client, number, cap).await? };
        name_earlier_builds(&earlier, &mut object);
    }
    print_as(json, &object, format!("{}: {cap}", printable(name.as_bytes())));
    Ok(())
}

pub async fn of_background(client: Client, wish: Background, json: bool) -> anyhow::Result<()> {
    let new = Cap { bytes: wish.bytes, requests: None };
    let (cap, is_changed) = change(&client, Capped::Background, new, wish.remove).await?;
    let mut object = json!({"bytes_per_s": cap.bytes});
    if is_changed {
        let stores = if cap == Cap::NONE { vec![] } else { client.admin().store_details().await? };
        let earlier = stores.iter().filter(|(_, details)| is_earlier(&details.version));
        let earlier =
            earlier.map(|(store, details)| format!("{store} on {} ({})", details.host, details.version));
        name_earlier_builds(&earlier.collect(), &mut object);
    }
    print_as(json, &object, format!("background work of each chunkserver: {cap}"));
    Ok(())
}

pub async fn list(client: &Client, json: bool) -> anyhow::Result<()> {
    let mut items = client.admin().caps().await?;
    items.retain(|item| item.of != Capped::Background);
    if json {
        items.iter().for_each(|item| print_json(&as_json(&item.name, item.cap)));
    } else if items.is_empty() {
        println!("no client has a cap");
    } else {
        println!("{:>10} {:>10}  client", "bytes/s", "requests/s");
        for CapItem { name, cap, .. } in items {
            let bytes = cap.bytes.map_or("none".into(), format_bytes);
            let requests = cap.requests.map_or("none".into(), |requests| requests.to_string());
            println!("{bytes:>10} {requests:>10}  {}", printable(name.as_bytes()));
        }
    }
    Ok(())
}

/// Returns the cap that holds afterwards, and whether it was set. Rates that `new` lacks stay as they are.
async fn change(client: &Client, of: Capped, new: Cap, remove: bool) -> anyhow::Result<(Cap, bool)> {
    let items = if remove { vec![] } else { client.admin().caps().await? };
    let old = items.iter().find(|item| item.of == of).map_or(Cap::NONE, |item| item.cap);
    let cap = Cap { bytes: new.bytes.or(old.bytes), requests: new.requests.or(old.requests) };
    let is_changed = remove || new != Cap::NONE;
    if is_changed {
        client.admin().set_cap(of, cap).await?;
    }
    Ok((cap, is_changed))
}

fn as_json(name: &str, cap: Cap) -> Value {
    json!({"name": name, "bytes_per_s": cap.bytes, "requests_per_s": cap.requests})
}

/// The connected processes that would have to obey a cap, and are too old for that.
async fn earlier_processes(
    client: &Client,
    number: ClientNumber,
    cap: Cap,
) -> anyhow::Result<BTreeSet<String>> {
    let is_key = client.admin().list_s3_keys(None).await?.iter().any(|key| key.client == number);
    // The masters enforce a client's cap of requests themselves.
    let obeying =
        if is_key { client.admin().gateways().await? } else { Vec::from_iter(cap.bytes.map(|_| number)) };
    let loads = client.admin().client_loads().await?.unwrap_or_default();
    let earlier = loads.iter().filter(|load| {
        matches!(load.who, Some(Principal::Client(who)) if obeying.contains(&who)) && is_earlier(load.build())
    });
    Ok(earlier
        .map(|load| format!("{} at {} ({})", load.program(), load.addr_and_host(), load.build()))
        .collect())
}

fn name_earlier_builds(earlier: &BTreeSet<String>, object: &mut Value) {
    for who in earlier {
        notice(format_args!("{} is too old to obey this cap; upgrade it", printable(who.as_bytes())));
    }
    object["cannot_obey"] = json!(earlier);
}

/// Whether a build, such as `0.6.0+2a87a391`, is known to be from before caps.
fn is_earlier(build: &str) -> bool {
    let mut numbers = build.split('.').map(str::parse::<u64>);
    matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if [major, minor] < OBEYS_SINCE)
}

#[cfg(test)]
mod tests {
    use super::is_earlier;

    #[test]
    fn builds_are_compared_by_their_numbers() {
        assert!(["0.6.0+2a87a391", "0.5.1"].into_iter().all(is_earlier));
        assert!(![common::version(), "0.10.0", "1.0.0+ab", "-"].into_iter().any(is_earlier));
    }
}
