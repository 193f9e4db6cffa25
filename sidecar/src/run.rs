//! Starts the parts of the sidecar, runs them, and ends them in the right order.

use std::{convert::Infallible, io, net::SocketAddr, path::PathBuf, time::Duration};

use pawl_kit::{
    admin::{Admin, AdminServer, Readiness, StatusSource},
    clock::Clock,
    drain::{Drain, Failure, Hangups, Signals, Tasks},
    metrics::{BuildInfo, registry},
};
use tokio::sync::oneshot;

use crate::{
    api,
    cli::Config,
    copy_cli::{self, CopyError},
    engine::{self, Engine},
    metrics::Metrics,
    policy::{Backends, Directory, Reloader},
    token::Token,
};

/// The time that all parts have beyond the drain's own, before the rest is aborted: 5 s for the engine's backends, and
/// a second for the servers.
const GRACE: Duration = Duration::from_secs(6);

/// The reason why the sidecar did not start or did not end cleanly.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// An address cannot be bound.
    #[error("{address} cannot be bound: {source}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        source: io::Error,
    },
    /// An address of the lock API cannot be bound.
    #[error("the lock API: {0}")]
    Api(#[from] api::BindError),
    /// The token's file cannot be used.
    #[error("the token file {} cannot be used: {source}", path.display())]
    Token {
        /// Its path.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The program `pawl` cannot be copied.
    #[error("{0}")]
    Copy(#[from] CopyError),
    /// Signals cannot be caught.
    #[error("signals cannot be caught: {0}")]
    Signals(#[source] io::Error),
    /// Metrics cannot be registered: a bug.
    #[error("metrics cannot be registered: {0}")]
    Metrics(#[from] prometheus::Error),
    /// A task failed, or did not end in time.
    #[error("{0}")]
    Task(#[from] Failure),
}

/// Runs the sidecar until it has drained.
///
/// The order at the end: acquires are refused, leases end, the engine releases the holds or leaves them to expire; then the
/// lock API stops, so that callers receive its answers; then the admin server, so that probes and scrapes are answered to
/// the end.
///
/// Runs in a [`tokio::runtime::LocalRuntime`] or a [`tokio::task::LocalSet`].
///
/// # Errors
/// [`RunError`].
pub async fn run(config: Config) -> Result<(), RunError> {
    let signals = Signals::install().map_err(RunError::Signals)?;
    let hangups = Hangups::install().map_err(RunError::Signals)?;
    config.copy_cli.as_deref().map_or(Ok(()), copy_cli::run)?;
    let readiness = Readiness::new();
    let starting = readiness.latch("policies");
    let registry = registry(BuildInfo {
        component: "sidecar",
        version: env!("CARGO_PKG_VERSION"),
        revision: option_env!("PAWL_REVISION").unwrap_or("unknown"),
    })?;
    let metrics = Metrics::register(&registry)?;
    let clock = Clock::system();
    let engine = Engine::new(engine::Config {
        opener: Box::new(Backends::new(
            &clock,
            config.identity.clone(),
            config.secrets.clone(),
        )),
        clock,
        identity: config.identity.clone(),
        limits: config.limits,
        metrics: metrics.clone(),
        readiness: readiness.clone(),
    });
    let api = api::Server::bind(api::Config {
        engine: engine.clone(),
        token: load_token(&config)?,
        listen: config.listen,
        socket: config.socket.clone(),
        audience: config.audience,
    })?;
    for address in api.addresses() {
        tracing::info!(%address, "lock API listening");
    }
    let admin = Admin::new(readiness, registry, with_addresses(engine.status(), &api));
    let admin = bind_admin(config.admin, admin)?;

    let (drain, engine_ended, api_ended) = (Drain::new(), Drain::new(), Drain::new());
    let (engine_signal, api_signal) = (engine_ended.signal(), api_ended.signal());
    let mut tasks = Tasks::new();
    tasks.onlooker("signals", signals.run(drain.clone()));
    let policies = Directory::new(&config.policies);
    let reloader = Reloader::new(policies, engine.clone(), metrics);
    let (loading, loaded) = oneshot::channel::<Infallible>();
    let stop = drain.signal();
    tasks.essential_local("policies", async move {
        tokio::select! {
            ended = reloader.run(hangups, (starting, loading)) => ended,
            () = stop.draining() => Ok(()),
        }
    });
    let signal = drain.signal();
    let ending = engine::ShutdownOptions::new(config.drain_timeout, config.on_term);
    tasks.essential_local("engine", async move {
        let ended = engine.run(signal, ending).await;
        engine_ended.start();
        ended
    });
    tasks.essential_local("api", async move {
        // The first caller finds the policies. The error says that they were read, or that the drain began before.
        let _ = loaded.await;
        let ended = api.run(engine_signal.draining()).await;
        api_ended.start();
        ended
    });
    tasks.essential("admin", admin.run(api_signal.draining()));
    tasks.run(&drain, ending.grace() + GRACE).await?;
    Ok(())
}

/// The engine's status, with the addresses of the lock API. With port 0 they are shown nowhere else.
fn with_addresses(engine: impl StatusSource, api: &api::Server) -> impl StatusSource {
    let addresses: Vec<String> = api.addresses().iter().map(ToString::to_string).collect();
    move || {
        let mut status = engine.status();
        status["addresses"] = addresses.clone().into();
        status
    }
}

fn load_token(config: &Config) -> Result<Option<Token>, RunError> {
    let load = |path: &PathBuf| {
        Token::load_or_create(path, config.audience).map_err(|source| RunError::Token {
            path: path.clone(),
            source,
        })
    };
    config.token_file.as_ref().map(load).transpose()
}

fn bind_admin(address: SocketAddr, admin: Admin) -> Result<AdminServer, RunError> {
    let server = AdminServer::bind(address, admin);
    let server = server.map_err(|source| RunError::Bind { address, source })?;
    tracing::info!(address = %server.local_addr(), "admin server listening");
    Ok(server)
}
