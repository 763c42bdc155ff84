//! The dashboard: a page for browsers that shows whether data is safe, and what to do if it is not. It only
//! reads. The page is made in three steps: `source` asks the leading master as any client does, `view` draws
//! conclusions, and `page` turns them into HTML.

mod activity;
mod files;
mod guard;
mod page;
mod source;
mod view;

use super::html::STYLE;
use crate::server::Master;
use common_net::http::{Request, Response};
use guard::Visitor;
use source::DataSource;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::OnceLock;

/// Browsers run and load nothing but the files of this server, whatever a name or message contains.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Shown to visitors who may not see names of files and clients.
const NAMES_HIDDEN_NOTICE: &str = "Files, events and clients are shown only to root, to the user as which this master runs, and to visitors \
                        with the password. To have one, set `http_token_file` in the master's configuration.";

pub struct Dashboard {
    listen_addr: SocketAddr,
    /// The file with the token that opens the dashboard. Without one, only this machine gets an answer.
    token_file: Option<PathBuf>,
    source: OnceLock<DataSource>,
}

impl Dashboard {
    pub fn new(own: SocketAddr, token_file: Option<PathBuf>) -> Dashboard {
        Dashboard { listen_addr: own, token_file, source: OnceLock::new() }
    }

    /// Answers a request; `None` if it is not for the dashboard. `master` is missing until the master has
    /// read its state. Blocks on the leader, so it must run on a blocking thread of a Tokio runtime.
    pub fn answer(&self, request: &Request, master: Option<&Master>) -> Option<Response> {
        let file = match request.path.as_str() {
            "/" | "/files" | "/events" | "/clients" => None,
            "/dashboard.js" => Some(("text/javascript", include_str!("dashboard/dashboard.js"))),
            "/dashboard.css" => Some(("text/css", STYLE)),
            "/dashboard.svg" => Some(("image/svg+xml", include_str!("dashboard/dashboard.svg"))),
            _ => return None,
        };

        let mut response =
            match (guard::admit(request, self.listen_addr, self.token_file.as_deref()), file, master) {
                (Err(refusal), ..) => refusal,
                (Ok(_), Some((kind, text)), _) => Response::new(200, kind, text),
                (Ok(_), None, None) => {
                    Response::text(503, "this master still reads its state; try again soon")
                }
                (Ok(visitor), None, Some(master)) => {
                    // A cluster that accepts callers without a certificate reveals its file names to anybody
                    // anyway.
                    let sees_names = visitor == Visitor::Trusted || master.credentials.accept_plain();
                    let (status, page) = self.html(request, master, sees_names);
                    Response::new(status, "text/html; charset=utf-8", page)
                }
            };

        response.headers.push(("Content-Security-Policy", CONTENT_SECURITY_POLICY.into()));
        response.headers.push(("Referrer-Policy", "no-referrer".into()));
        Some(response)
    }

    fn html(&self, request: &Request, master: &Master, sees_names: bool) -> (u16, String) {
        let source = self.source.get_or_init(|| DataSource::new(master));
        let runtime = tokio::runtime::Handle::current();
        let page = match request.path.as_str() {
            "/" => {
                let view = runtime.block_on(source.view(&master.master_addrs()));
                if sees_names { page::page(&view) } else { page::page(&view.without_names()) }
            }
            _ if !sees_names => return (403, page::forbidden_page()),
            "/events" => activity::events_page(&runtime.block_on(source.events())),
            "/clients" => activity::clients_page(&runtime.block_on(source.clients())),
            _ => {
                let path = files::path_in_query(&request.query).unwrap_or_else(|| b"/".to_vec());
                files::files_page(&runtime.block_on(source.files(path)))
            }
        };
        (200, page)
    }
}
