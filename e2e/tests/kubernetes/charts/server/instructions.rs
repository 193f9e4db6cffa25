//! Runs the commands that the chart prints, and those that the documentation gives for GitOps.

use std::process::Command;

use pawl_e2e::{
    chart::{helm::parse_documents, read_file, repo_root},
    programs::kubernetes_dir,
};

use super::ChartHarness;

/// Runs a script as the cluster's administrator, and returns its output.
fn run(harness: &ChartHarness, script: &str) -> String {
    let path = std::env::var("PATH").expect("PATH is set");
    let output = Command::new("bash")
        .args(["-euo", "pipefail", "-c", script])
        .current_dir(repo_root())
        .env("PATH", format!("{}:{path}", kubernetes_dir().display()))
        .env(
            "KUBECONFIG",
            harness.server.kubeconfig(harness.server.admin()),
        )
        .output()
        .expect("bash is installed");

    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns the command of a page that starts with `start`.
fn documented(page: &str, start: &str) -> String {
    let text = read_file(&repo_root().join(page));
    let mut commands = text.lines().map(|line| line.trim_start_matches("$ "));
    let command = commands.find(|line| line.starts_with(start));
    command.expect("the page has the command").to_owned()
}

#[tokio::test]
#[ignore = "follows the documentation on a server of its own"]
async fn the_first_step_of_the_notes_can_be_pasted() {
    let harness = ChartHarness::start_with_chart().await;
    run(
        &harness,
        "kubectl wait crd --all --for condition=Established",
    );

    let notes = run(&harness, "helm get notes pawl -n pawl-system");
    let step = notes.split("\n\n").find(|text| text.contains("<<END"));
    run(&harness, step.unwrap());

    run(
        &harness,
        "kubectl get -n default lockpolicy/jobs rolebinding/pawl-locks",
    );
}

#[tokio::test]
#[ignore = "follows the documentation on a server of its own"]
async fn helm_adopts_a_crd_that_was_applied_server_side() {
    let harness = ChartHarness::start().await;
    let file = "crds/lockpolicies.pawl.dev.yaml";
    let stored = run(
        &harness,
        &format!("kubectl apply --server-side -f {file} -o yaml"),
    );

    for start in ["kubectl label crd", "kubectl annotate crd"] {
        run(&harness, &documented("docs/upgrade.md", start));
    }
    harness.helm("install", "pawl", &[]);

    let versions = |yaml: &str| parse_documents(yaml)[0]["spec"]["versions"].clone();
    assert_eq!(
        versions(&stored),
        versions(&read_file(&repo_root().join(file)))
    );
}

#[tokio::test]
#[ignore = "follows the documentation on a server of its own"]
async fn rendered_manifests_can_be_applied_again_with_a_new_image() {
    let harness = ChartHarness::start().await;
    let install = documented("docs/gitops.md", "helm template pawl ");

    run(&harness, &install);
    run(
        &harness,
        &install.replace(" | ", " --set operator.image.tag=next | "),
    );

    let deployments = run(&harness, "kubectl get deployments -n pawl-system -o wide");
    assert!(deployments.contains("pawl-operator:next"), "{deployments}");
}
