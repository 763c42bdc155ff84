//! The dashboard: a page for browsers that shows whether data is safe, and what to do if it is not. It only reads. The
//! page is made in three steps: `source` asks the leading master as any client does, `view` draws conclusions, and
//! `page` turns them into HTML.

mod files;
mod guard;
mod page;
mod plot;
mod source;
mod text;
mod view;

use crate::server::Master;
use common_net::http::{Request, Response};
use source::Source;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::OnceLock;

/// Browsers run and load nothing but the files of this server, whatever a name or message contains.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Answers requests for the dashboard.
pub struct Dashboard {
    /// The address at which it is served.
    own: IpAddr,
    /// The file with the token that opens the dashboard. Without one, only this machine gets an answer.
    token_file: Option<PathBuf>,
    source: OnceLock<Source>,
}

impl Dashboard {
    /// `own` is the address at which it is served, and `token_file` is `http_token_file` of the configuration.
    pub fn new(own: IpAddr, token_file: Option<PathBuf>) -> Dashboard {
        Dashboard { own, token_file, source: OnceLock::new() }
    }

    /// Answers a request; `None` if it is not for the dashboard. `master` is missing until the master has
    /// read its state. This waits for the leading master, so it must run on a thread that may wait, of a
    /// runtime.
    pub fn answer(&self, request: &Request, master: Option<&Master>) -> Option<Response> {
        let file = match request.path.as_str() {
            "/" | "/files" => None,
            "/dashboard.js" => Some(("text/javascript", include_str!("dashboard/dashboard.js"))),
            "/dashboard.css" => Some(("text/css", include_str!("dashboard/dashboard.css"))),
            "/dashboard.svg" => Some(("image/svg+xml", include_str!("dashboard/dashboard.svg"))),
            _ => return None,
        };
        let mut response = match (guard::refuse(request, self.own, self.token_file.as_deref()), file, master)
        {
            (Some(refusal), ..) => refusal,
            (None, Some((kind, text)), _) => Response::new(200, kind, text),
            (None, None, None) => Response::text(503, "this master still reads its state; try again soon"),
            (None, None, Some(master)) => {
                Response::new(200, "text/html; charset=utf-8", self.html(request, master))
            }
        };
        response.headers.push(("Content-Security-Policy", POLICY.into()));
        response.headers.push(("Referrer-Policy", "no-referrer".into()));
        Some(response)
    }

    fn html(&self, request: &Request, master: &Master) -> String {
        let source = self.source.get_or_init(|| Source::new(master));
        let runtime = tokio::runtime::Handle::current();
        match request.path.as_str() {
            "/" => page::page(&runtime.block_on(source.view(&master.master_addrs()))),
            _ => {
                let path = files::path_in(&request.query).unwrap_or_else(|| b"/".to_vec());
                files::files_page(&runtime.block_on(source.files(path)))
            }
        }
    }
}
