//! Tests a learner among the endpoints. A stub imitates that of etcd 3.6.

use std::sync::atomic::{AtomicUsize, Ordering};

use http_body_util::Full;
use hyper::{
    Request, Response,
    body::{Bytes, Incoming},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use pawl_e2e::{
    server::etcd::EtcdServer,
    sidecar::{SidecarProcess, requests::acquire},
};
use serde_json::json;
use tokio::{net::TcpListener, task::JoinSet};

static REFUSALS: AtomicUsize = AtomicUsize::new(0);

async fn respond(request: Request<Incoming>) -> hyper::http::Result<Response<Full<Bytes>>> {
    if request.uri().path() == "/version" {
        return Response::builder().body(r#"{"etcdserver":"3.6.4"}"#.into());
    }

    REFUSALS.fetch_add(1, Ordering::Relaxed);
    Response::builder()
        .header("content-type", "application/grpc")
        .header("grpc-status", "9")
        .header("grpc-message", "etcdserver: rpc not supported for learner")
        .body(Full::default())
}

async fn serve(listener: TcpListener) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(async move {
            let builder = auto::Builder::new(TokioExecutor::new());
            let served = builder.serve_connection(TokioIo::new(stream), service_fn(respond));
            served.await.is_ok()
        });
    }
}

#[tokio::test]
async fn a_sidecar_moves_from_a_learner_to_a_voting_member() {
    let server = EtcdServer::start();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let learner = format!("http://{}", listener.local_addr().unwrap());
    let mut stub = JoinSet::new();
    stub.spawn(serve(listener));

    // A sidecar may begin with either member.
    let spec = json!({"backend": {"etcd": {"endpoints": [learner, server.url()]}}});
    for attempt in 0..40 {
        let sidecar = SidecarProcess::start(&spec).await;
        acquire(&sidecar, &format!("key-{attempt}"), r#"{"wait":"20s"}"#).await;
        if REFUSALS.load(Ordering::Relaxed) > 0 {
            return;
        }
    }
    panic!("no sidecar has called the learner");
}
