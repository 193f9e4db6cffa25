//! What `pawl` shows and changes with `--backend`.

use pawl_e2e::server::kubernetes::AccountPermissions;

use super::fixture::{TestNamespace, shared_server};
use crate::scenarios::on_call::Terminal;

#[tokio::test]
async fn a_look_writes_nothing_and_needs_only_an_account_that_reads() {
    let server = shared_server();
    let namespace = TestNamespace::new(server).await;
    let name = namespace.account.namespace();
    let terminal_of = |account| {
        Terminal::new("kubernetes")
            .with("KUBECONFIG", server.kubeconfig(account))
            .with("PAWL_SET", format!("metadata.namespace={name}"))
    };

    let terminal = terminal_of(&namespace.account);
    terminal
        .assert_only_a_forget_writes(async || namespace.list_leases().await)
        .await;
    terminal.assert_forgets();
    terminal
        .pawl("run --once-for monday job true")
        .assert_exit(0);

    let reads =
        AccountPermissions::default().allow("coordination.k8s.io", &["leases"], &["get", "list"]);
    let reader = server.create_account(name, "oncall", &reads).await;
    terminal_of(&reader).assert_sees_mark_and_hold();
}
