//! Wires the operator's parts together, runs them, and shuts them down in order.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::join_all};
use kube::{Api, Client, runtime::reflector::Store};
use pawl_kit::{
    admin::{Admin, AdminServer, Readiness},
    clock::Clock,
    drain::{Drain, DrainSignal, Failure, Signals, Tasks},
    listen::listen,
    metrics::{BuildInfo, registry},
};
use prometheus::IntGauge;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::{
    api::scoped,
    certs::{self, Certs},
    cli::{CertsFrom, Config},
    inject::{self, Webhook},
    leader::{self, Election},
    metrics::Metrics,
    policy::{Controller, Lookup, ObservedPolicy},
    watch::watch,
};

/// Time that the servers get to finish after linger and drain timeout have passed.
const GRACE: Duration = Duration::from_secs(2);

/// Why the operator did not start, or did not end cleanly.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The client of the API server cannot be created.
    #[error("the API server cannot be reached: {0}")]
    Client(#[source] kube::Error),
    /// Neither a service account nor a kubeconfig says where the API server is.
    #[error(
        "the API server is not configured: {0}; run in a pod with a service account, or set KUBECONFIG"
    )]
    Access(#[source] kube::config::InferConfigError),
    /// An address cannot be bound.
    #[error("{address} cannot be bound: {source}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// Signal handlers cannot be installed.
    #[error("signals cannot be caught: {0}")]
    Signals(#[source] io::Error),
    /// Metrics cannot be registered: a bug.
    #[error("metrics cannot be registered: {0}")]
    Metrics(#[from] prometheus::Error),
    /// A task failed, or did not end in time.
    #[error("{0}")]
    Task(#[from] Failure),
}

/// Runs the operator until it has drained.
///
/// It is ready once the policies are listed and the webhook serves a certificate that API servers trust. On drain it
/// releases the leader's Lease at once, accepts new reviews until the linger time has passed, and answers probes until
/// the last review is done.
///
/// # Errors
/// [`RunError`].
pub async fn run(config: Config) -> Result<(), RunError> {
    let signals = Signals::install().map_err(RunError::Signals)?;
    let client = client().await?;
    let readiness = Readiness::new();
    let clock = Clock::system();
    let registry = registry(BuildInfo {
        component: "operator",
        version: env!("CARGO_PKG_VERSION"),
        revision: option_env!("PAWL_REVISION").unwrap_or("unknown"),
    })?;
    let metrics = Metrics::register(&registry)?;
    // `reviewed` starts after the last review is done, because reviews need policies and certificates until then.
    let (drain, reviewed) = (Drain::new(), Drain::new());
    let mut tasks = Tasks::new();
    let policies = watch_policies(&config, &client, &readiness, &reviewed, &mut tasks);
    let source = certificates(&config, client.clone());
    let certs = Certs::new(source, clock.clone(), &readiness, &registry)?;
    let tls = inject::server_config(certs.resolver());
    let injection = inject::Config {
        image: config.sidecar_image.clone(),
        pull_policy: config.sidecar_image_pull_policy,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        policies: Arc::new(Lookup::new(client.clone(), policies.clone(), clock.clone())),
        defaults: config.defaults.clone(),
    };
    let webhook = Webhook::new(injection, &registry)?;
    let listener = bind(config.webhook_listen)?;
    let status = status(metrics.leader.clone(), policies);
    let admin = Admin::new(readiness.clone(), registry, status);
    let admin = AdminServer::bind(config.admin, admin);
    let admin = admin.map_err(|source| RunError::Bind {
        address: config.admin,
        source,
    })?;
    tracing::info!(address = %admin.local_addr(), "admin server listening");

    tasks.onlooker("signals", signals.run(drain.clone()));
    let certs = until(reviewed.signal().draining(), certs.run());
    tasks.essential("certificates", certs);
    tasks.essential("admin", admin.run(reviewed.signal().draining()));
    let controller = Controller {
        client,
        instance: config.pod_name.clone(),
        clock,
        metrics,
        readiness: readiness.clone(),
    };
    tasks.essential("leader", lead(config.clone(), controller, drain.signal()));
    let ending = ending(drain.signal(), readiness, config.linger);
    tasks.essential("webhook", async move {
        webhook.serve(listener, tls, ending).await;
        reviewed.start();
    });
    let grace = config.linger + config.drain_timeout + GRACE;
    tasks.run(&drain, grace).await?;
    Ok(())
}

/// The namespaces to watch, each with a watch of its own; `None` stands for all namespaces.
fn scopes(config: &Config) -> Vec<Option<&str>> {
    if config.watch_namespaces.is_empty() {
        return vec![None];
    }
    let namespaces = config.watch_namespaces.iter();
    namespaces.map(|name| Some(name.as_str())).collect()
}

/// The policies for the webhook, kept up to date until `reviewed`. The operator is ready once all have been listed.
fn watch_policies(
    config: &Config,
    client: &Client,
    readiness: &Readiness,
    reviewed: &Drain,
    tasks: &mut Tasks,
) -> Vec<Store<ObservedPolicy>> {
    let latch = Arc::new(readiness.latch("policies"));
    let watch = |namespace| {
        let trim = |policy: &mut ObservedPolicy| policy.status = Value::Null;
        let (store, mut changes) = watch(scoped(client, namespace), "", trim, readiness);
        let mut latch = Some(Arc::clone(&latch));
        let watching = async move {
            while changes.next().await.is_some() {
                drop(latch.take());
            }
        };
        tasks.essential("policies", until(reviewed.signal().draining(), watching));
        store
    };
    scopes(config).into_iter().map(watch).collect()
}

/// Takes part in the election, and runs the controller while this replica leads.
async fn lead(config: Config, controller: Controller, drain: DrainSignal) {
    let election = Election {
        leases: Api::namespaced(controller.client.clone(), &config.namespace),
        name: format!("{}-operator", config.release),
        identity: leader::identity(&config.pod_name),
        clock: controller.clock.clone(),
        gauge: controller.metrics.leader.clone(),
    };
    let work = || async {
        let scopes = scopes(&config).into_iter();
        join_all(scopes.map(|namespace| controller.lead(namespace))).await;
    };
    election.run(drain, work).await;
}

/// Resolves when the webhook stops accepting new reviews. The pod becomes unready at the start of the drain, but API
/// servers keep sending reviews until they have learned that.
async fn ending(drain: DrainSignal, readiness: Readiness, linger: Duration) {
    drain.draining().await;
    readiness.drain();
    tokio::time::sleep(linger).await;
}

/// A client without retries of its own, because only its callers know which requests can be repeated, and when.
async fn client() -> Result<Client, RunError> {
    let mut config = kube::Config::infer().await.map_err(RunError::Access)?;
    config.default_retry = false;
    Client::try_from(config).map_err(RunError::Client)
}

fn certificates(config: &Config, client: Client) -> certs::Source {
    match &config.certs {
        CertsFrom::SelfSigned => certs::Source::SelfSigned(certs::SelfSignedConfig {
            client,
            configuration: config.webhook_configuration.clone(),
            service: format!("{}-webhook", config.release),
            namespace: config.namespace.clone(),
            pod: config.pod_name.clone(),
            timing: certs::Timing {
                lifetime: config.certs_lifetime,
                ..certs::Timing::default()
            },
        }),
        CertsFrom::Directory(folder) => certs::Source::Folder(folder.clone()),
    }
}

fn bind(address: SocketAddr) -> Result<TcpListener, RunError> {
    let bound = listen(address);
    let bound = bound.and_then(|listener| Ok((listener.local_addr()?, listener)));
    let (bound_to, listener) = bound.map_err(|source| RunError::Bind { address, source })?;
    tracing::info!(address = %bound_to, "webhook listening");
    Ok(listener)
}

/// The document that `/status` serves.
fn status(leader: IntGauge, policies: Vec<Store<ObservedPolicy>>) -> impl Fn() -> Value {
    move || {
        let known: usize = policies.iter().map(Store::len).sum();
        json!({
            "version": env!("CARGO_PKG_VERSION"),
            "isLeader": leader.get() == 1,
            "policies": known,
        })
    }
}

/// Runs `work`, and drops it when `draining` resolves.
async fn until(draining: impl Future<Output = ()>, work: impl Future<Output = ()>) {
    tokio::select! {
        () = draining => {}
        () = work => {}
    }
}
