//! The bank's routes, and the server that runs them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{get, post};
use axum::serve::ListenerExt;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{Bank, api, limits::MAX_BODY_BYTES, page, problem::BankError};

/// How long pending requests may take to finish during shutdown.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The live page, and the part of the API that changes nothing.
pub(super) fn read_routes() -> Router<Arc<Bank>> {
    Router::new()
        .route("/api/balance", get(api::get_default_account))
        .route("/api/balance/{user_id}", get(api::get_account))
        .route("/api/order/{id}", get(api::get_order))
        .route("/api/orders/{id}", get(api::get_order))
        .route("/api/status", get(api::status))
        .route("/api/overview", get(api::overview))
        .route("/api/timeline", get(api::timeline))
        .route("/livez", get(api::liveness))
        .route("/readyz", get(api::readiness))
        .route("/metrics", get(api::metrics))
        .merge(page::routes())
}

/// The [`read_routes`], and the routes that change accounts and orders.
pub(super) fn all_routes() -> Router<Arc<Bank>> {
    let orders = Router::new()
        .route("/", post(api::create_unnamed_order))
        .route(
            "/{id}",
            post(api::create_or_change_order).patch(api::change_order),
        );

    read_routes()
        .route("/api/balance/init", post(api::open_account))
        .route("/api/deduct", post(api::pay))
        .route("/api/payment", post(api::pay))
        .nest("/api/order", orders.clone())
        .nest("/api/orders", orders)
}

/// Serves until `stop` is cancelled, and then waits up to [`SHUTDOWN_GRACE_PERIOD`] for pending
/// requests.
pub(super) async fn serve(
    listener: TcpListener,
    routes: Router<Arc<Bank>>,
    bank: &Arc<Bank>,
    stop: &CancellationToken,
) {
    let requests = TaskTracker::new();
    let app = routes
        .fallback(async || BankError::NoRoute)
        .method_not_allowed_fallback(async || BankError::MethodNotAllowed)
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(middleware::map_response(page::add_security_headers))
        .layer(middleware::from_fn_with_state(
            requests.clone(),
            run_to_completion,
        ))
        .with_state(bank.clone());

    let listener = listener.tap_io(|socket| {
        // A failure only makes responses slower.
        let _ = socket.set_nodelay(true);
    });

    let drained = async {
        // This never fails, because axum retries after an error of the listener.
        let _ = axum::serve(listener, app)
            .with_graceful_shutdown(stop.clone().cancelled_owned())
            .await;
        requests.close();
        requests.wait().await;
    };
    let grace_period = async {
        stop.cancelled().await;
        tokio::time::sleep(SHUTDOWN_GRACE_PERIOD).await;
    };

    tokio::select! {
        () = drained => {}
        () = grace_period => tracing::warn!("pending requests were aborted"),
    }
}

/// Runs a request in a task of its own. Otherwise a caller that disconnects would cancel the
/// handler, and so release its lock while its write may still be on the way to the database.
async fn run_to_completion(
    State(requests): State<TaskTracker>,
    request: Request,
    next: Next,
) -> Result<Response, StatusCode> {
    let method = request.method().clone();
    let uri = request.uri().clone();

    let response = requests.spawn(next.run(request)).await;
    let response = response.map_err(|_panic| StatusCode::INTERNAL_SERVER_ERROR)?;
    tracing::debug!(%method, %uri, status = response.status().as_u16(), "handled");
    Ok(response)
}
