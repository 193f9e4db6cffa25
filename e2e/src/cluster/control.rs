//! Starts and stops a cluster.

use std::{
    fs::{self, File},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use kube::Client;
use pawl_kit::clock::Clock;
use rustix::process::getuid;

use super::{
    addons, cgroups, components, credentials,
    error::{ClusterError, Result, file_error},
    images,
    layout::ClusterLayout,
    network::{ClusterNetwork, IpFamily},
    processes,
    run::{command, print_progress, run, wait_until},
};

/// Starts the cluster, unless it is already running. Returns once pods can run and resolve names.
pub async fn up(layout: &ClusterLayout, family: IpFamily) -> Result<()> {
    check_root()?;
    components::check_installed()?;

    let clock = Clock::system();
    let start = clock.now();
    if status(layout).await.is_ok() {
        print_progress("the cluster is already running");
        return Ok(());
    }

    // Clean up whatever an earlier run left behind.
    down(layout)?;

    let archives: Vec<_> = images::node_recipes()?
        .iter()
        .map(|recipe| images::build(layout, recipe))
        .collect::<Result<_>>()?;

    let network = launch(layout, family)?;
    let client = addons::client(layout).await?;
    wait_for_containerd(layout)?;
    for archive in archives {
        images::load(layout, &archive)?;
    }

    addons::wait_for_api(&client)
        .await
        .map_err(|error| with_log_hint(layout, error))?;
    print_progress(&format!(
        "the API server is up after {}",
        format_elapsed(&clock, start)
    ));

    addons::install(&client, network)
        .await
        .map_err(|error| with_log_hint(layout, error))?;
    print_progress(&format!(
        "the cluster is ready after {}: export KUBECONFIG={}",
        format_elapsed(&clock, start),
        layout.kubeconfig().display()
    ));

    Ok(())
}

/// Stops the cluster and removes its interface, cgroups and state. Does nothing if there is no
/// cluster.
pub fn down(layout: &ClusterLayout) -> Result<()> {
    check_root()?;

    processes::kill_all(layout)?;
    if let Ok(network) = layout.network() {
        network.disconnect()?;
        cgroups::remove(network)?;
    }

    for path in [layout.state_dir(), layout.kubeconfig()] {
        let removed = if path.is_dir() {
            fs::remove_dir_all(&path)
        } else if path.exists() {
            fs::remove_file(&path)
        } else {
            Ok(())
        };
        removed.map_err(file_error(&path))?;
    }

    Ok(())
}

/// Returns the cluster's Kubernetes version, or an error if it is not running or not responding.
pub async fn status(layout: &ClusterLayout) -> Result<String> {
    let not_running = || ClusterError::NotRunning(layout.home().to_owned());
    processes::init_pid(layout).ok_or_else(not_running)?;

    let client: Client = addons::client(layout).await?;
    let version = client.apiserver_version();
    let version = tokio::time::timeout(Duration::from_secs(5), version).await;
    Ok(version.map_err(|_| not_running())??.git_version)
}

/// Creates the node's namespaces, starts its init process, and connects the host to it.
fn launch(layout: &ClusterLayout, family: IpFamily) -> Result<ClusterNetwork> {
    let log = layout.log("node");
    let dir = log.parent().unwrap_or(&log);
    fs::create_dir_all(dir).map_err(file_error(dir))?;

    // Lock until the interface exists, so that two clusters cannot choose the same free network.
    let lock_path = std::env::temp_dir().join("pawl-cluster-network.lock");
    let lock_file = File::create(&lock_path).map_err(file_error(&lock_path))?;
    lock_file.lock().map_err(file_error(&lock_path))?;
    let network = ClusterNetwork::find_free(family)?;

    layout.save_network(network)?;
    credentials::create(layout, network)?;
    components::configure(layout, network)?;
    cgroups::create(network)?;

    let output = File::create(&log).map_err(file_error(&log))?;
    spawn_node(layout, output, &log)?;
    wait_until("starting the node", Duration::from_secs(10), || {
        processes::init_pid(layout).is_some()
    })?;
    let init_pid = processes::init_pid(layout)
        .ok_or_else(|| ClusterError::NotRunning(layout.home().to_owned()))?;

    network.connect(init_pid)?;
    Ok(network)
}

fn spawn_node(layout: &ClusterLayout, output: File, log: &Path) -> Result<()> {
    let program = std::env::current_exe().map_err(file_error(Path::new("/proc/self/exe")))?;

    // `setsid` detaches the node from the terminal. Nobody waits for the child: later commands find
    // it by its marker variable.
    Command::new("setsid")
        .args([
            "unshare", "--mount", "--pid", "--net", "--ipc", "--uts", "--fork", "--",
        ])
        .arg(program)
        .arg("--dir")
        .arg(layout.home())
        .arg("node")
        .env(processes::MARKER_ENV, layout.home())
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(output.try_clone().map_err(file_error(log))?)
        .stderr(output)
        .spawn()
        .map(drop)
        .map_err(|source| ClusterError::Spawn {
            program: "unshare".to_owned(),
            source,
        })
}

fn wait_for_containerd(layout: &ClusterLayout) -> Result<()> {
    let init_pid = processes::init_pid(layout).unwrap_or_default().to_string();
    wait_until("starting containerd", Duration::from_mins(1), || {
        let nsenter_args = [
            "--target",
            &init_pid,
            "--mount",
            "--pid",
            "ctr",
            "--address",
        ];
        let mut version = command("nsenter", nsenter_args);
        let socket = format!("{}/containerd.sock", super::layout::NODE_STATE_DIR);
        run(version.args([&socket, "version"])).is_ok()
    })
    .map_err(|error| with_log_hint(layout, error))
}

/// Adds the location of the logs to a timeout error.
fn with_log_hint(layout: &ClusterLayout, error: ClusterError) -> ClusterError {
    match error {
        ClusterError::Timeout {
            operation, seconds, ..
        } => ClusterError::Timeout {
            operation,
            seconds,
            hint: format!(": see {}", layout.state_dir().join("log").display()),
        },
        other => other,
    }
}

fn format_elapsed(clock: &Clock, start: pawl_lock::Instant) -> String {
    format!("{:.1} s", clock.now().saturating_since(start).as_secs_f64())
}

fn check_root() -> Result<()> {
    if getuid().is_root() {
        Ok(())
    } else {
        Err(ClusterError::NotRoot)
    }
}
