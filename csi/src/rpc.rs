//! Serves gRPC on a Unix socket, and answers the calls of CSI that all roles have in common.

pub mod messages;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use messages::{Capabilities, Empty, PluginInfo};
use std::sync::Arc;
use tokio::net::{UnixListener, UnixStream};
use tonic::Status;

pub type Request = hyper::Request<Incoming>;
pub type Response = hyper::Response<tonic::body::Body>;
pub type Reply = BoxFuture<'static, Response>;

/// The gRPC methods of one role of the driver.
pub trait Service: Send + Sync + 'static {
    fn driver(&self) -> &str;

    /// What `GetPluginCapabilities` lists.
    fn capabilities(&self) -> &'static [i32];

    /// Answers a call such as `Node/NodeGetInfo`.
    fn call(self: Arc<Self>, method: &str, request: Request) -> Reply;
}

/// Accepts connections, and spawns a task for each.
pub async fn accept<F: Future<Output: Send> + Send + 'static>(
    listener: UnixListener,
    serve: impl Fn(UnixStream) -> F,
) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(serve(stream))),
            Err(error) => common_net::accept_failures::pause_after(error).await,
        }
    }
}

pub async fn serve(listener: UnixListener, service: Arc<impl Service>) {
    let connection = |stream| {
        let service = service.clone();
        let answer = hyper::service::service_fn(move |request| {
            let reply = route(service.clone(), request);
            async { Ok::<_, !>(reply.await) }
        });
        hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .serve_connection(TokioIo::new(stream), answer)
    };
    accept(listener, connection).await
}

fn route(service: Arc<impl Service>, request: Request) -> Reply {
    let method = request.uri().path().strip_prefix("/csi.v1.").unwrap_or_default().to_owned();
    match method.as_str() {
        "Identity/GetPluginInfo" => reply_with(
            request,
            PluginInfo { name: service.driver().into(), version: env!("CARGO_PKG_VERSION").into() },
        ),
        "Identity/GetPluginCapabilities" => reply_with(request, Capabilities::of(service.capabilities())),
        // An answer without a value means "ready".
        "Identity/Probe" => reply_with(request, Empty {}),
        _ => service.call(&method, request),
    }
}

/// Replies `Unimplemented`. Reads the request first, since some clients take an early reply for a broken
/// stream.
pub fn reply_unimplemented(request: Request) -> Reply {
    let status = Status::unimplemented(format!("this role has no call {}", request.uri().path()));
    unary(request, async |_: Empty| Err::<Empty, _>(status))
}

pub fn reply_with(request: Request, answer: impl prost::Message + 'static) -> Reply {
    unary(request, async |_: Empty| Ok(answer))
}

/// Answers a call by a task of its own, which goes on if the caller gives up.
pub fn unary<Q, A, F>(request: Request, answer: impl FnOnce(Q) -> F + Send + 'static) -> Reply
where
    Q: prost::Message + Default + 'static,
    A: prost::Message + 'static,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    let mut answer = Some(answer);
    let method = request.uri().path().to_owned();
    let service = tower::service_fn(move |question: tonic::Request<Q>| {
        let task = tokio::spawn(answer.take().expect("a unary call has one message")(question.into_inner()));
        let method = method.clone();
        async move {
            let answer = task.await.map_err(|error| Status::internal(error.to_string())).flatten();
            answer.map(tonic::Response::new).inspect_err(|status| {
                tracing::warn!(method, code = ?status.code(), why = status.message(), "a call has failed");
            })
        }
    });
    Box::pin(async {
        tonic::server::Grpc::new(tonic_prost::ProstCodec::default()).unary(service, request).await
    })
}

/// Refuses a call in which a required field is empty.
pub fn require_fields(fields: &[(&str, &str)]) -> Result<(), Status> {
    match fields.iter().find(|(_, value)| value.is_empty()) {
        Some((name, _)) => Err(Status::invalid_argument(format!("{name} is missing"))),
        None => Ok(()),
    }
}
