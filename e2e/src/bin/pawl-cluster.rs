//! Manages the test cluster: `pawl-cluster up | down | status | load-image ARCHIVE | images |
//! archives`.

use std::{path::PathBuf, process::ExitCode};

use clap::{Parser, Subcommand};
use pawl_e2e::cluster::{Family, Layout, Result, control, images, node};

/// A one-node Kubernetes cluster on this machine.
#[derive(Parser)]
#[command(name = "pawl-cluster", version)]
struct Arguments {
    /// The cluster's directory. Default: `target/cluster` in the checkout that this program was
    /// built from.
    #[arg(long, global = true)]
    dir: Option<PathBuf>,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Start the cluster, unless it is already running.
    Up {
        /// Use only IPv6 addresses.
        #[arg(long)]
        ipv6: bool,
    },
    /// Stop the cluster and remove everything it left on this machine.
    Down,
    /// Print the cluster's version and kubeconfig. Fails if the cluster is not running.
    Status,
    /// Load an image from a `docker save` archive.
    LoadImage {
        /// The path of the archive.
        archive: PathBuf,
    },
    /// Build the test images and load them into the cluster.
    Images,
    /// Build the test images and print the paths of their archives, for use in another cluster.
    Archives,
    /// Run as the node's init process. Used by `up`.
    #[command(hide = true)]
    Node,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let layout = match &arguments.dir {
        Some(dir) => Layout::at(dir),
        None => Layout::of_checkout(),
    };

    match act(&layout, arguments.action).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {}", error.chain());
            ExitCode::FAILURE
        }
    }
}

async fn act(layout: &Layout, action: Action) -> Result<()> {
    match action {
        Action::Up { ipv6 } => {
            let family = if ipv6 { Family::V6 } else { Family::V4 };
            control::up(layout, family).await
        }
        Action::Down => control::down(layout),
        Action::Status => {
            let version = control::status(layout).await?;
            let file = layout.kubeconfig();
            println!("Kubernetes {version}, KUBECONFIG={}", file.display());
            Ok(())
        }
        Action::LoadImage { archive } => images::load(layout, &archive),
        Action::Images => {
            images::provide(layout, &images::Image::ALL)?;
            images::name_as_public(layout)
        }
        Action::Archives => {
            for archive in images::build_all(layout)? {
                println!("{}", archive.display());
            }
            Ok(())
        }
        Action::Node => node::serve(layout),
    }
}
