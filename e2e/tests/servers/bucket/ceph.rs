//! Tests of servers that match an ETag only without its quotes, as Ceph 16 does. A proxy in front
//! of MinIO imitates that.

use pawl_e2e::server::bucket::{self, BucketServer, CREDENTIALS_ENV};
use pawl_fixtures::cli::{CliFixture, EXIT_UNAVAILABLE, TestProcess};
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::{JoinSet, spawn_blocking},
};

/// Forwards a connection, but refuses each quoted `If-Match`. With `ignores_unquoted`, it reports
/// success for all others.
async fn forward(mut client: TcpStream, port: u16, ignores_unquoted: bool) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    let (mut request, mut response) = (vec![0; 65_536], vec![0; 65_536]);

    loop {
        tokio::select! {
            length = client.read(&mut request) => {
                let request = &request[..length?];
                let text = String::from_utf8_lossy(request);
                let status = match text.split_once("\r\nif-match: ") {
                    _ if request.is_empty() => return Ok(()),
                    Some((_, e_tag)) if e_tag.starts_with('"') => 412,
                    Some(_) if ignores_unquoted => 200,
                    _ => {
                        server.write_all(request).await?;
                        continue;
                    }
                };

                let headers = "ETag: \"1\"\r\nConnection: close\r\nContent-Length: 0";
                client.write_all(format!("HTTP/1.1 {status} X\r\n{headers}\r\n\r\n").as_bytes()).await?;
                return io::copy(&mut client, &mut io::sink()).await.map(drop);
            }
            length = server.read(&mut response) => match length? {
                0 => return Ok(()),
                length => client.write_all(&response[..length]).await?,
            },
        }
    }
}

/// Starts the proxy, and returns its URL.
async fn start_proxy(tasks: &mut JoinSet<()>, port: u16, ignores_unquoted: bool) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());

    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            connections.spawn(forward(client, port, ignores_unquoted));
        }
    });
    url
}

#[tokio::test]
async fn the_probe_chooses_the_form_of_if_match_for_an_endpoint_in_the_environment() {
    let server = BucketServer::minio(None);
    let mut tasks = JoinSet::new();
    let ceph = start_proxy(&mut tasks, server.port(), false).await;
    let unsafe_server = start_proxy(&mut tasks, server.port(), true).await;

    let runs = spawn_blocking(move || {
        let fixture = CliFixture::new("");
        let run = |endpoint: &str| {
            let mut command = fixture.command("pawl");
            command.args([
                "run",
                "-n",
                "--connect=0",
                "--verbose",
                "--backend",
                bucket::URL,
            ]);
            command.envs(CREDENTIALS_ENV);
            command.envs([
                ("AWS_REGION", bucket::REGION),
                ("AWS_ENDPOINT_URL", endpoint),
            ]);
            TestProcess::start(command.args(["k", "true"]))
        };

        // The second run gets the key only if the first has released it.
        for _ in 0..2 {
            run(&ceph).assert_exit_with(0, &format!("{} at {ceph}", bucket::URL));
        }
        run(&unsafe_server).assert_exit_with(EXIT_UNAVAILABLE, "two holders");
    });
    runs.await.unwrap();
}
