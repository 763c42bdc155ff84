//! The command line of `cairn s3`.

use crate::args::nonempty_path;
use clap::Args;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

/// Where a gateway listens unless the user names an address.
pub const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9000);

/// What is served where, and how.
#[derive(Args)]
pub struct S3 {
    /// Address to listen on; port 0 takes a free one
    ///
    /// Other than loopback addresses need --cert or --plain.
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = DEFAULT_ADDRESS, value_parser = address)]
    pub listen: SocketAddr,
    /// Directory of the cluster whose directories are the buckets [default: the one to which this gateway is
    /// limited, else /]
    #[arg(long, value_name = "DIR", value_parser = nonempty_path())]
    pub root: Option<OsString>,
    /// Certificate chain for HTTPS, in PEM; read again when it changes
    #[arg(long, value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,
    /// Private key of the certificate, in PEM
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
    /// Speak HTTP without encryption to other machines, for example behind a proxy
    #[arg(long, conflicts_with_all = ["cert", "key"])]
    pub plain: bool,
    /// Also accept BUCKET.NAME as the host of a request
    #[arg(long, value_name = "NAME", value_parser = domain)]
    pub domain: Option<String>,
    /// Keep deleted and replaced objects in the trash, for `cairn undelete`
    #[arg(long)]
    pub trash: bool,
    /// Let web pages of this origin, such as `https://app.example.org`, use the gateway; `*` allows all. Can
    /// be repeated
    ///
    /// A page still needs a presigned URL or form for all that is not public.
    #[arg(long, value_name = "ORIGIN", value_parser = origin)]
    pub cors: Vec<String>,
    /// Let everybody get the objects of this S3 key, given by its name or access key ID. Can be repeated
    ///
    /// Requests without a signature can then get the objects in the directory of that key. They cannot list
    /// or change objects, or read snapshots. Removing the key ends that. A new key of the same name becomes
    /// public only when the gateway starts again.
    #[arg(long, value_name = "KEY")]
    pub public: Vec<String>,
    /// Declare that the disks of all servers are encrypted, so that requests for AES256 are accepted
    ///
    /// Cairn itself encrypts no stored data, and does not check this.
    #[arg(long)]
    pub encrypted_disks: bool,
    /// Serve /metrics, /healthz and /readyz by HTTP, for example on 127.0.0.1:7400
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = common_net::http::parse_address)]
    pub http: Option<SocketAddr>,
    /// End when the process with this id, the parent, ends.
    #[arg(long, hide = true)]
    pub die_with_parent: Option<u32>,
}

fn address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| format!("needs an IP address with a port, such as {DEFAULT_ADDRESS}"))
}

/// Parses the address of `cairn up --s3`. It must be loopback, since this gateway has no certificate for
/// HTTPS.
pub(super) fn loopback_address(text: &str) -> Result<SocketAddr, String> {
    match address(text)? {
        addr if addr.ip().is_loopback() => Ok(addr),
        _ => Err("needs a loopback address; `cairn s3` serves other machines".into()),
    }
}

/// Parses a CORS origin, and normalizes it to the form that browsers send.
fn origin(text: &str) -> Result<String, &'static str> {
    let text = text.strip_suffix('/').unwrap_or(text).to_ascii_lowercase();
    let is_made_of = |part: &str, marks: &str| {
        !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || marks.contains(c))
    };
    match text.split_once("://") {
        None if text == "*" => Ok(text),
        Some((scheme, host)) if is_made_of(scheme, "+-.") && is_made_of(host, "-._:[]") => {
            let usual_port = match scheme {
                "http" => ":80",
                "https" => ":443",
                _ => "",
            };
            Ok(text.strip_suffix(usual_port).unwrap_or(&text).into())
        }
        _ => Err(
            "needs a scheme and a host without a path or wildcard, such as https://app.example.org, or * alone",
        ),
    }
}

fn domain(text: &str) -> Result<String, &'static str> {
    let is_label =
        |label: &str| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    if text.split('.').all(is_label) {
        Ok(text.to_ascii_lowercase())
    } else {
        Err("needs the name of a host without a port, such as s3.example.org")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_written_as_browsers_send_it() {
        for (text, sent) in [
            ("HTTPS://A.test:443/", "https://a.test"),
            ("http://[::1]:8080", "http://[::1]:8080"),
            ("*", "*"),
        ] {
            assert_eq!(origin(text).as_deref(), Ok(sent));
        }
        for wrong in ["", "a.test", "null", "https://a.test/app", "https://*.a.test", "http://a,http://b"] {
            assert!(origin(wrong).is_err(), "{wrong}");
        }
    }
}
