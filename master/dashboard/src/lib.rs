//! The dashboard: pages for browsers that show whether data is safe, what to do if it is not, and what has
//! happened in the last day. It only reads. A page is made in three steps: `source` asks the leading master as
//! any client does, `view` and `episodes` draw conclusions, and the module of its subject turns them into HTML.

mod charts;
mod clients;
mod episodes;
mod events;
mod files;
mod frame;
mod guard;
mod outlook;
mod page;
mod problems;
mod query;
mod servers;
mod source;
mod tenants;
mod view;

use common::ServerId;
use common_net::Introduction;
use common_net::http::{Request, Response};
use frame::Tab;
use guard::Visitor;
use maud::Html;
use parking_lot::FairMutex;
use query::Query;
use source::DataSource;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, OnceLock};
use view::ClusterReport;

/// Browsers run and load nothing but the files of this server, whatever a name or message contains.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

static STYLE: LazyLock<String> =
    LazyLock::new(|| [common_pages::STYLE, include_str!("dashboard.css")].concat());

/// The master that serves the dashboard.
pub trait Host {
    fn id(&self) -> u64;
    /// The address on which it takes requests.
    fn listen(&self) -> &str;
    /// The addresses of all masters that it knows.
    fn master_addrs(&self) -> Vec<String>;
    /// The masters' time of day, in nanoseconds since 1970.
    fn wall_ns(&self) -> i64;
    /// How it calls the leader as a client.
    fn as_client(&self) -> Introduction;
    fn accepts_callers_without_certificate(&self) -> bool;
}

/// Runs the work for a page, which must wait for no other server. With a limit on the processor time of the
/// process, a thread for each browser would leave the main thread too little even for its heartbeats.
pub fn one_at_a_time<T>(work: impl FnOnce() -> T) -> T {
    static TURN: FairMutex<()> = FairMutex::new(());
    let _turn = TURN.lock();
    work()
}

/// What a path leads to.
enum Resource {
    Page(Tab),
    /// A content type, and the content.
    File(&'static str, &'static str),
}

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
    pub fn answer(&self, request: &Request, master: Option<&dyn Host>) -> Option<Response> {
        let resource = match request.path.as_str() {
            "/dashboard.js" => Resource::File("text/javascript", include_str!("dashboard.js")),
            "/dashboard.css" => Resource::File("text/css", &STYLE),
            "/dashboard.svg" => Resource::File("image/svg+xml", include_str!("dashboard.svg")),
            path => Resource::Page(Tab::at(path)?),
        };

        // This can read the kernel's whole table of sockets.
        let admitted = one_at_a_time(|| guard::admit(request, self.listen_addr, self.token_file.as_deref()));
        let mut response = match (admitted, resource, master) {
            (Err(refusal), ..) => refusal,
            (Ok(_), Resource::File(kind, text), _) => Response::new(200, kind, text),
            (Ok(_), Resource::Page(_), None) => {
                Response::text(503, "this master still reads its state; try again soon")
            }
            (Ok(visitor), Resource::Page(tab), Some(master)) => {
                // A cluster that accepts callers without a certificate reveals its file names to anybody
                // anyway.
                let sees_names = visitor == Visitor::Trusted || master.accepts_callers_without_certificate();
                let (status, page) = self.html(request, tab, master, sees_names);
                Response::new(status, "text/html; charset=utf-8", page)
            }
        };

        response.headers.push(("Content-Security-Policy", CONTENT_SECURITY_POLICY.into()));
        response.headers.push(("Referrer-Policy", "no-referrer".into()));
        Some(response)
    }

    fn html(&self, request: &Request, tab: Tab, master: &dyn Host, sees_names: bool) -> (u16, String) {
        if tab.needs_names() && !sees_names {
            return (403, frame::document("Cairn", tab, &frame::names_hidden_section()));
        }

        let source = self.source.get_or_init(|| DataSource::new(master));
        let runtime = tokio::runtime::Handle::current();
        let query = Query(&request.query);
        let view = || {
            let view = runtime.block_on(source.view(&master.master_addrs(), master.wall_ns()));
            if sees_names { view } else { Arc::new(view.without_names()) }
        };

        let report_page = |body: &dyn Fn(&ClusterReport) -> Html| {
            page::report_page(&view(), tab, &|found| one_at_a_time(|| body(found)))
        };
        let page = match tab {
            Tab::Overview => report_page(&|found| page::overview(found, query)),
            Tab::Servers => match query.field("id").parse::<u32>().map(ServerId) {
                Ok(id) => page::report_page(&view(), tab, &|found| {
                    let histories = runtime.block_on(source.histories_of(id));
                    one_at_a_time(|| servers::server_page(found, id, &histories))
                }),
                Err(_) => report_page(&|found| servers::servers_page(found, query)),
            },
            Tab::Tenants => page::report_page(&view(), tab, &|_| {
                let lists = runtime.block_on(source.tenants());
                one_at_a_time(|| tenants::tenants_page(&lists, query))
            }),
            Tab::Events => report_page(&|found| events::events_page(found, query)),
            Tab::Clients => report_page(&|found| clients::clients_page(found, query)),
            Tab::Files => {
                let path = files::path_in_query(&request.query).unwrap_or_else(|| b"/".to_vec());
                let found = runtime.block_on(source.files(path));
                one_at_a_time(|| files::files_page(&found))
            }
        };
        (200, page)
    }
}
