//! Manages the test cluster: `pawl-cluster up | down | status | load-image ARCHIVE | images |
//! archives`.

use std::{path::PathBuf, process::ExitCode};

use clap::{Parser, Subcommand};
use pawl_e2e::cluster::{ClusterLayout, IpFamily, Result, control, images, node};

/// A one-node Kubernetes cluster on this machine.
#[derive(Parser)]
#[command(name = "pawl-cluster", version)]
struct Arguments {
    /// The cluster's directory. Default: `target/cluster` in the checkout that this program was
    /// built from.
    #[arg(long, global = true)]
    dir: Option<PathBuf>,
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Subcommand)]
enum ClusterCommand {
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
    Archives {
        /// Leave out Pawl's own images.
        #[arg(long)]
        without_pawl: bool,
    },
    /// Run as the node's init process. Used by `up`.
    #[command(hide = true)]
    Node,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let layout = match &arguments.dir {
        Some(dir) => ClusterLayout::new(dir),
        None => ClusterLayout::for_checkout(),
    };

    match execute(&layout, arguments.command).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {}", error.display_chain());
            ExitCode::FAILURE
        }
    }
}

async fn execute(layout: &ClusterLayout, command: ClusterCommand) -> Result<()> {
    match command {
        ClusterCommand::Up { ipv6 } => {
            let family = if ipv6 { IpFamily::V6 } else { IpFamily::V4 };
            control::up(layout, family).await
        }
        ClusterCommand::Down => control::down(layout),
        ClusterCommand::Status => {
            let version = control::status(layout).await?;
            let file = layout.kubeconfig();
            println!("Kubernetes {version}, KUBECONFIG={}", file.display());
            Ok(())
        }
        ClusterCommand::LoadImage { archive } => images::load(layout, &archive),
        ClusterCommand::Images => {
            images::build_and_load(layout, &images::TestImage::ALL)?;
            images::tag_public_aliases(layout)
        }
        ClusterCommand::Archives { without_pawl } => {
            for image in images::TestImage::ALL {
                if !(without_pawl && image.is_pawl()) {
                    println!("{}", images::build(layout, &image.recipe()?)?.display());
                }
            }
            Ok(())
        }
        ClusterCommand::Node => node::serve(layout),
    }
}
