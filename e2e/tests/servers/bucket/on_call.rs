//! What `pawl` shows and changes with `--backend`.

use pawl_e2e::server::bucket::{self, BucketServer};
use pawl_fixtures::cli::EXIT_UNAVAILABLE;

use crate::scenarios::on_call::{LOOKS, Terminal};

#[tokio::test]
async fn a_look_writes_nothing() {
    let server = BucketServer::minio(None);
    let terminal_at = |url: &str| {
        let endpoint = format!("http://127.0.0.1:{}", server.port());
        let terminal = Terminal::new(format!(
            "{url}?region={}&endpoint={endpoint}",
            bucket::REGION
        ));
        let credentials = bucket::CREDENTIALS_ENV.into_iter();
        credentials.fold(terminal, |terminal, (name, value)| {
            terminal.with(name, value)
        })
    };

    // The listing has the time of each object's last write.
    let terminal = terminal_at(bucket::URL);
    terminal
        .assert_only_a_forget_writes(async || server.request("GET", "", "").unwrap())
        .await;
    terminal.assert_forgets();

    for look in LOOKS {
        terminal_at("s3://mistyped")
            .pawl(look)
            .assert_exit(EXIT_UNAVAILABLE);
    }
}
