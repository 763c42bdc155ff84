//! `cairn admin slow`: requests that took long, with the time of each step.

use crate::support::output::{print_as, printable};
use anyhow::{bail, ensure};
use client::{Client, Config};
use common::wire::slow::{SLOW_MS, SlowRequest};
use common::{Code, no_leader};
use serde_json::{Value, json};

/// A slow request, and the name of the server that recorded it.
pub type ServerRequest = (String, SlowRequest);

/// Prints the slow requests, oldest first, or only the request with the id `number`.
pub async fn run(config: Config, number: Option<&str>, json: bool) -> anyhow::Result<()> {
    // `Client::new` does not wait for a leader, so the command also works without one.
    let (found, silent) = collect(&Client::new(config)?).await?;
    let shown = filter_by_id(&found, number);
    shown
        .iter()
        .for_each(|(server, slow)| print_as(json, &as_json(server, slow), format_request(server, slow)));
    ensure!(silent.is_empty(), "no answer from {}: is it running, and of this build?", silent.join(", "));
    match number {
        Some(number) => {
            ensure!(!shown.is_empty(), "{number}: no such request took longer than {SLOW_MS} ms lately")
        }
        None if shown.is_empty() && !json => println!("no request took longer than {SLOW_MS} ms lately"),
        None => {}
    }
    Ok(())
}

/// Returns the slow requests of masters and stores, oldest first, and the masters that did not reply.
async fn collect(client: &Client) -> anyhow::Result<(Vec<ServerRequest>, Vec<String>)> {
    let statuses = client.admin().statuses().await;
    let Some(latest) = no_leader::latest(&statuses) else {
        bail!("no master answers; `cairn admin health` says what to do");
    };
    let asked = latest.masters.iter().map(|(_, addr, _)| client.admin().list_slow_requests(addr));
    let answers = futures::future::join_all(asked).await;
    let mut found = vec![];
    let mut silent = vec![];
    for ((id, addr, _), answer) in latest.masters.iter().zip(answers) {
        let server = format!("master {id}");
        match answer {
            Ok(requests) => found.extend(requests.into_iter().map(|request| {
                let server = request.store.map_or(server.clone(), |store| store.to_string());
                (server, request)
            })),
            Err(error) if matches!(error.code(), Some(Code::NoRight)) => return Err(error.into()),
            Err(_) => silent.push(format!("{server} at {addr}")),
        }
    }
    found.sort_by_key(|(_, request)| std::cmp::Reverse(request.ago_ms));
    Ok((found, silent))
}

fn filter_by_id<'a>(found: &'a [ServerRequest], number: Option<&str>) -> Vec<&'a ServerRequest> {
    let is_wanted = |(_, request): &&ServerRequest| {
        number.is_none_or(|number| request.request.is_some_and(|request| request.to_string() == number))
    };
    found.iter().filter(is_wanted).collect()
}

fn format_request(server: &str, request: &SlowRequest) -> String {
    let SlowRequest { store: _, kind, request: number, file, chunk, ago_ms, steps } = request;
    let about = [number.map(|n| n.to_string()), file.map(|f| f.to_string()), chunk.map(|c| c.to_string())];
    let about: String = about.into_iter().flatten().map(|about| format!(" {about}")).collect();
    let mut before = 0;
    let step = |(step, us): &(String, u64)| {
        let took = us.saturating_sub(std::mem::replace(&mut before, *us));
        format!("{} after {:.1} ms", printable(step.as_bytes()), took as f64 / 1000.0)
    };
    let steps: Vec<String> = steps.iter().map(step).collect();
    let kind = printable(kind.as_bytes());
    format!("{:>8.1} s ago  {server}: {kind}{about}: {}", *ago_ms as f64 / 1000.0, steps.join(", "))
}

fn as_json(server: &str, request: &SlowRequest) -> Value {
    let SlowRequest { store: _, kind, request: number, file, chunk, ago_ms, steps } = request;
    let steps: Vec<Value> = steps.iter().map(|(step, us)| json!({"step": step, "us": us})).collect();
    json!({"server": server, "kind": kind, "request": number.map(|n| n.to_string()), "file": file.map(|f| f.0),
        "handle": chunk.map(|c| c.to_string()), "ago_ms": ago_ms, "steps": steps})
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{ClientId, FileId, RequestId};

    #[test]
    fn a_request_is_found_by_its_number_and_shows_the_time_of_each_step() {
        let request = RequestId { client: ClientId(0x1234_5678 << 96), seq: 9 };
        let steps = vec![("permitted".into(), 2000), ("answered".into(), 252_500)];
        let slow = SlowRequest {
            store: None,
            kind: "Create".into(),
            request: Some(request),
            file: Some(FileId(7)),
            chunk: None,
            ago_ms: 1500,
            steps,
        };
        let other = SlowRequest { request: None, ..slow.clone() };
        let found = [("master 1".to_owned(), slow), ("master 2".to_owned(), other)];
        assert_eq!(filter_by_id(&found, None).len(), 2);
        let one = filter_by_id(&found, Some("c12345678/9"));
        assert_eq!(one.len(), 1);
        let (server, slow) = one[0];
        let text = format_request(server, slow);
        let expected = "master 1: Create c12345678/9 f7: permitted after 2.0 ms, answered after 250.5 ms";
        assert!(text.contains("1.5 s ago") && text.ends_with(expected), "{text}");
        assert_eq!(as_json(server, slow)["steps"][1]["us"], 252_500);
    }
}
