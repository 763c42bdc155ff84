//! Addresses of masters, as people write them.

use std::net::{Ipv4Addr, Ipv6Addr};

/// Checks the form `host:port`, without a look at the network.
///
/// # Errors
/// Nothing can ever answer at this address. The text quotes it, and says why.
pub fn check(addr: &str) -> Result<(), String> {
    let Some((host, port)) = addr.rsplit_once(':') else {
        return Err(format!("{addr:?} has no port, as in \"10.0.0.1:7000\""));
    };
    if !port.parse::<u16>().is_ok_and(|port| port > 0) {
        return Err(format!("{addr:?} has no port from 1 to 65535 at its end"));
    }
    let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_ipv6 = |host: &str| host.split('%').next().is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok());
    if is_ipv6(in_brackets.unwrap_or(host)) {
        return Ok(());
    }
    if host.is_empty() || !host.chars().all(|c| c.is_alphanumeric() || "-._".contains(c)) {
        return Err(format!("{addr:?} has neither an IP address nor the name of a host before the port"));
    }
    // A host name's last label is never numeric, so such a host must be an IPv4 address.
    let ends_with_number = host.rsplit('.').next().is_some_and(|end| end.bytes().all(|b| b.is_ascii_digit()));
    if ends_with_number && !host.ends_with('.') && host.parse::<Ipv4Addr>().is_err() {
        return Err(format!("{addr:?} has no valid IP address"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_that_can_answer_are_accepted() {
        let good =
            ["10.7.0.3:7000", "m1:7000", "m_1.lan.:7000", "[::1]:7000", "::1:7000", "[fe80::1%eth0]:7000"];
        for addr in good {
            assert_eq!(check(addr), Ok(()));
        }
        let bad = [
            "",
            "m1",
            "m1:",
            "m1:0",
            "m1:70000",
            ":7000",
            "10,7.0.3:7000",
            " m1:7000",
            "10.7.0.300:7000",
            "10:7000",
        ];
        for addr in bad {
            assert!(check(addr).unwrap_err().starts_with(&format!("{addr:?} ")), "{addr}");
        }
    }
}
