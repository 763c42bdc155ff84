//! `cairn admin top --clients`: the load of each client, busiest first.

use super::truncate;
use common::wire::figures::clients::ClientLoad;
use serde_json::{Value, json};

pub fn format_table(clients: &[ClientLoad]) -> Vec<String> {
    let line = |[name, from, program]: [&str; 3], [masters, stores, read, written]: [&str; 4]| {
        let name = truncate(name, 16);
        let program = truncate(program, 24);
        format!("{name:<16} {masters:>9} {stores:>8} {read:>7} {written:>7}  {program:<24} {from}")
    };
    let row = |client: &ClientLoad| {
        let [masters, stores, read, written] = client.rates();
        let rates = [
            format!("{masters:.0}"),
            format!("{stores:.0}"),
            format!("{:.1}", read / 1e6),
            format!("{:.1}", written / 1e6),
        ];
        line(
            [client.shown_name(), &client.addr_and_host(), &client.program()],
            rates.each_ref().map(String::as_str),
        )
    };
    let head = line(["client", "from", "program"], ["masters/s", "stores/s", "rd MB/s", "wr MB/s"]);
    std::iter::once(head).chain(clients.iter().map(row)).collect()
}

pub fn as_json(client: &ClientLoad) -> Value {
    let [masters, stores, read, written] = client.rates();
    let process = client.process.as_ref();
    json!({"member": client.who.map(|who| who.to_string()), "name": client.who.map(|_| &client.name), "addr": client.addr,
        "host": process.map(|p| &p.host), "program": process.map(|p| &p.program), "pid": process.map(|p| p.pid),
        "build": process.map(|p| &p.build), "connections": client.connections,
        "master_requests_per_s": masters, "store_requests_per_s": stores,
        "read_bytes_per_s": read, "written_bytes_per_s": written})
}
