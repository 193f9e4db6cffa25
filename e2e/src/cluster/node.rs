//! The node's init process.
//!
//! It has the id 1 in its PID namespace, so it adopts orphaned processes, and the kernel kills all
//! other processes when it exits. It starts the components and restarts any that exit, as systemd
//! would.

use std::{
    collections::HashMap,
    fs::{self, File},
    net::TcpStream,
    os::unix::{net::UnixStream, process::CommandExt as _},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use rustix::process::{WaitOptions, wait};

use super::{
    components::{self, NodeComponent, ReadinessCheck},
    error::{ClusterError, Result, file_error},
    layout::{ClusterLayout, NODE_BIN_DIR, NODE_STATE_DIR},
    network::IpFamily,
    run::{command, print_progress, run, wait_until},
};
use crate::programs::kubernetes_dir;

/// The total number of component restarts after which the node gives up.
const MAX_RESTARTS: u32 = 50;

/// Kernel settings that the kubelet requires, and would otherwise change for the whole machine.
/// Inside the node, files with these values are mounted over the real ones in `/proc/sys`.
const SYSCTLS: [(&str, &str); 6] = [
    ("vm/overcommit_memory", "1"),
    ("vm/panic_on_oom", "0"),
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
    ("kernel/keys/root_maxkeys", "1000000"),
    ("kernel/keys/root_maxbytes", "25000000"),
];

/// Runs the node. Returns only on an error.
pub fn serve(layout: &ClusterLayout) -> Result<()> {
    let network = layout.network()?;
    if std::process::id() != 1 {
        return Err(ClusterError::Timeout {
            operation: "becoming the first process of a namespace".to_owned(),
            seconds: 0,
            hint: ": this is started by `pawl-cluster up`".to_owned(),
        });
    }

    mount_all(layout)?;
    fake_sysctls()?;

    network.configure_node()?;
    let forward = match network.family() {
        IpFamily::V4 => "/proc/sys/net/ipv4/ip_forward",
        IpFamily::V6 => "/proc/sys/net/ipv6/conf/all/forwarding",
    };
    fs::write(forward, "1").map_err(file_error(Path::new(forward)))?;

    let components = components::all(network)?;
    let mut running = HashMap::new();
    for component in &components {
        running.insert(start_component(layout, component)?, component);
        wait_until_ready(component)?;
    }

    supervise(layout, &mut running)
}

fn mount_all(layout: &ClusterLayout) -> Result<()> {
    // Container mounts must not propagate to the host, but the node's mounts must propagate to
    // containers.
    mount("--make-rprivate /")?;
    mount("--make-rshared /")?;

    mount("-t proc proc /proc")?;
    mount("-t tmpfs tmpfs /run")?;

    fs::create_dir_all(NODE_STATE_DIR).map_err(file_error(Path::new(NODE_STATE_DIR)))?;
    let state = layout.state_dir();
    let bind = [Path::new("--bind"), &state, Path::new(NODE_STATE_DIR)];
    run(&mut command("mount", bind))?;

    // The checkout may be in a directory that a later mount hides.
    let programs = Path::new(NODE_BIN_DIR);
    fs::create_dir_all(programs).map_err(file_error(programs))?;
    let bind = [Path::new("--bind"), &kubernetes_dir(), programs];
    run(&mut command("mount", bind))?;

    fs::create_dir_all("/run/lock").map_err(file_error(Path::new("/run/lock")))?;

    // The kubelet and the plugins write to these paths regardless of their configuration.
    mount("-t tmpfs tmpfs /var/log")?;
    mount("-t tmpfs tmpfs /var/lib")
}

fn mount(arguments: &str) -> Result<()> {
    run(&mut command("mount", arguments.split_whitespace())).map(drop)
}

fn fake_sysctls() -> Result<()> {
    let dir = Path::new("/run/tunables");
    fs::create_dir_all(dir).map_err(file_error(dir))?;

    for (name, value) in SYSCTLS {
        let file = dir.join(name.replace('/', "."));
        fs::write(&file, format!("{value}\n")).map_err(file_error(&file))?;
        let target = Path::new("/proc/sys").join(name);
        run(&mut command("mount", [Path::new("--bind"), &file, &target]))?;
    }
    Ok(())
}

/// Starts a component and returns its process id.
fn start_component(layout: &ClusterLayout, component: &NodeComponent) -> Result<i32> {
    let path = Path::new(NODE_STATE_DIR).join(format!("log/{}.log", component.name));
    let log = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .map_err(file_error(&path))?;

    let child = Command::new(&component.program)
        .args(&component.arguments)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log.try_clone().map_err(file_error(&path))?)
        .stderr(log)
        .process_group(0)
        .spawn()
        .map_err(|source| ClusterError::Spawn {
            program: component.name.to_owned(),
            source,
        })?;

    print_progress(&format!(
        "{} started, its log is {}",
        component.name,
        layout.log(component.name).display()
    ));
    Ok(i32::try_from(child.id()).unwrap_or(i32::MAX))
}

fn wait_until_ready(component: &NodeComponent) -> Result<()> {
    wait_until(
        component.name,
        Duration::from_mins(1),
        || match &component.readiness {
            ReadinessCheck::Tcp(address) => TcpStream::connect(address).is_ok(),
            ReadinessCheck::Socket(path) => UnixStream::connect(path).is_ok(),
            ReadinessCheck::Skip => true,
        },
    )
}

fn supervise(layout: &ClusterLayout, running: &mut HashMap<i32, &NodeComponent>) -> Result<()> {
    for _ in 0..MAX_RESTARTS {
        let component = wait_for_exit(running);
        print_progress(&format!("{} exited and will be restarted", component.name));
        thread::sleep(Duration::from_secs(1));
        running.insert(start_component(layout, component)?, component);
    }

    Err(ClusterError::Timeout {
        operation: "keeping the components running".to_owned(),
        seconds: 0,
        hint: format!(
            ": they ended {MAX_RESTARTS} times, see {}",
            layout.state_dir().join("log").display()
        ),
    })
}

/// Waits until a component exits, and removes it from `running`. Other processes that exit in the
/// meantime are only reaped.
fn wait_for_exit<'a>(running: &mut HashMap<i32, &'a NodeComponent>) -> &'a NodeComponent {
    loop {
        match wait(WaitOptions::empty()) {
            Ok(Some((id, _))) => {
                if let Some(component) = running.remove(&id.as_raw_nonzero().get()) {
                    return component;
                }
            }
            // The call was interrupted, or there is no child at the moment.
            Ok(None) | Err(_) => thread::sleep(Duration::from_millis(100)),
        }
    }
}
