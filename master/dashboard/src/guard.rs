//! Decides who may see the dashboard, and who may see names of files in it.

use common::Secret;
use common_net::hash_of;
use common_net::http::{Request, Response};
use rustix::process::geteuid;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// Somebody who may see the dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visitor {
    /// The visitor has the password, or is a user who could read this master's credential file.
    Trusted,
    /// Another user of this machine.
    Local,
}

/// Authenticates the sender of a request, or returns the response that refuses it.
/// `own` is the address at which the dashboard is served.
pub fn admit(request: &Request, own: SocketAddr, token_file: Option<&Path>) -> Result<Visitor, Response> {
    let Some(path) = token_file else {
        let why = "the dashboard answers this machine only. To see it from another one, set http_token_file in the \
                   configuration of the master, or forward the port: ssh -L";
        if !is_local_request(request, own.ip()) {
            return Err(Response::text(403, why));
        }

        let table = |name| std::fs::read_to_string(format!("/proc/self/net/{name}")).unwrap_or_default();
        let owners = socket_owners(&(table("tcp") + &table("tcp6")), request.from.port(), own.port());
        let is_trusted =
            !owners.is_empty() && owners.iter().all(|user| [0, geteuid().as_raw()].contains(user));
        return Ok(if is_trusted { Visitor::Trusted } else { Visitor::Local });
    };

    let content = std::fs::read_to_string(path);
    match content.as_ref().map(|content| content.trim_start_matches('\u{feff}').trim()) {
        Ok("") => {
            Err(Response::text(503, "http_token_file of this master's configuration names an empty file"))
        }
        Ok(token) if has_token(request, token) => Ok(Visitor::Trusted),
        Ok(_) => {
            let mut refusal =
                Response::text(401, "the password is the content of the master's http_token_file");
            refusal.headers.push(("WWW-Authenticate", "Basic realm=\"Cairn\", charset=\"UTF-8\"".into()));
            Err(refusal)
        }
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read http_token_file");
            Err(Response::text(503, "this master cannot read its http_token_file; its log says why"))
        }
    }
}

/// The users who have a connection from one port to another, by the kernel's table of TCP sockets.
fn socket_owners(table: &str, from: u16, to: u16) -> Vec<u32> {
    let port = |addr: &str| u16::from_str_radix(addr.rsplit_once(':')?.1, 16).ok();
    let owner = |line: &str| {
        let [_, local, remote, _, _, _, _, user, _, inode, ..] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        // Skip closed sockets, which have no inode and appear to be root's. With equal ports, the master's
        // own socket would match too.
        (port(local) == Some(from) && port(remote) == Some(to) && inode != "0" && from != to)
            .then(|| user.parse().ok())?
    };
    table.lines().filter_map(owner).collect()
}

/// Whether a request comes from this machine, and was meant for it. The `Host` check prevents DNS rebinding,
/// by which another site could read the response.
fn is_local_request(request: &Request, own: IpAddr) -> bool {
    let from = request.from.ip().to_canonical();
    let is_address = |host: &str| {
        let address = host.trim_start_matches('[').trim_end_matches(']');
        host.parse::<SocketAddr>().is_ok() || address.parse::<IpAddr>().is_ok()
    };
    let is_local_name = |host: &str| {
        let name = host.split_once(':').map_or(host, |(name, _)| name);
        name.eq_ignore_ascii_case("localhost")
    };
    // A connection to an address of this machine comes from the same address.
    (from.is_loopback() || from == own)
        && request.header("Host").is_some_and(|host| is_address(host) || is_local_name(host))
}

/// Whether a request has this token as its password, with any user name.
fn has_token(request: &Request, token: &str) -> bool {
    let password = || {
        let (scheme, encoded) = request.header("Authorization")?.split_once(' ')?;
        let decoded = data_encoding::BASE64.decode(encoded.trim().as_bytes()).ok()?;
        let colon = decoded.iter().position(|byte| *byte == b':')?;
        scheme.eq_ignore_ascii_case("Basic").then(|| decoded[colon + 1..].to_vec())
    };
    // Comparing hashes keeps the timing from leaking the token.
    password().is_some_and(|password| hash_of(&Secret(password)) == hash_of(&Secret(token.into())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

    fn request(from: &str, headers: &[(&str, &str)]) -> Request {
        Request::new("/", from.parse().unwrap(), headers)
    }

    fn status(request: &Request, token_file: Option<&Path>) -> u16 {
        admit(request, (OWN, 7200).into(), token_file).map_or_else(|refusal| refusal.status, |_| 200)
    }

    #[test]
    fn the_owner_of_a_connection_is_known_while_it_is_open() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let own = listener.local_addr().unwrap();
        let stream = std::net::TcpStream::connect(own).unwrap();
        let request = Request::new("/", stream.local_addr().unwrap(), &[("Host", "localhost")]);
        assert_eq!(admit(&request, own, None).ok(), Some(Visitor::Trusted));
        let line = |local, user, inode| {
            format!("0: 0100007F:{local} 0100007F:1C20 01 0:0 00:0 0 {user} 0 {inode} 1\n")
        };
        let table = line("A000", 1000, 5) + &line("A000", 0, 0) + &line("A001", 0, 6) + &line("1C20", 0, 7);
        assert_eq!([0xA000, 0x1C20].map(|from| socket_owners(&table, from, 0x1C20)), [vec![1000], vec![]]);
    }

    #[test]
    fn without_a_token_only_this_machine_gets_an_answer() {
        for host in ["127.0.0.1:7200", "localhost:7200", "LOCALHOST", "[::1]:7200", "::1", "10.0.0.1"] {
            assert_eq!(status(&request("127.0.0.1:5000", &[("Host", host)]), None), 200, "{host}");
            assert_eq!(status(&request("[::1]:5000", &[("Host", host)]), None), 200, "{host}");
            assert_eq!(status(&request("10.0.0.1:5000", &[("Host", host)]), None), 200, "{host}");
            assert_eq!(status(&request("10.0.0.9:5000", &[("Host", host)]), None), 403, "{host}");
        }
        for host in ["evil.example:7200", "localhost.evil.example", "127.0.0.1.evil.example", ""] {
            assert_eq!(status(&request("127.0.0.1:5000", &[("Host", host)]), None), 403, "{host}");
        }
        assert_eq!(status(&request("127.0.0.1:5000", &[]), None), 403);
    }

    #[test]
    fn with_a_token_all_machines_need_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let with = |from: &str, login: &str| {
            let login = format!("Basic {}", data_encoding::BASE64.encode(login.as_bytes()));
            status(&request(from, &[("Authorization", &login), ("Host", "m1.example")]), Some(&file))
        };
        assert_eq!(with("127.0.0.1:1", "a:b"), 503, "the file does not exist");
        std::fs::write(&file, " \n").unwrap();
        assert_eq!(with("127.0.0.1:1", "a:"), 503, "an empty token would let everybody in");
        std::fs::write(&file, "\u{feff}open: sesame\r\n").unwrap();
        assert_eq!(with("10.0.0.9:1", "admin:open: sesame"), 200);
        assert_eq!(with("10.0.0.9:1", ":open: sesame"), 200);
        for login in ["admin:open", "open: sesame", "admin:", "", "admin:open: sesame\n"] {
            assert_eq!(with("127.0.0.1:1", login), 401, "{login}");
        }
        assert_eq!(status(&request("127.0.0.1:1", &[("Host", "localhost")]), Some(&file)), 401);
    }
}
