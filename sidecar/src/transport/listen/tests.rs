use super::*;

#[tokio::test]
async fn both_loopback_addresses_use_the_same_port() {
    let listeners = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
    let ports: Vec<u16> = listeners.iter().filter_map(Listener::port).collect();
    assert!(
        ports.iter().all(|port| *port == ports[0] && *port != 0),
        "{ports:?}"
    );

    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    assert_eq!(listeners.len(), if has_ipv6 { 2 } else { 1 });

    let taken = listen_tcp(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), ports[0]));
    assert!(
        taken
            .unwrap_err()
            .to_string()
            .contains(&format!("http://127.0.0.1:{}", ports[0]))
    );
}

#[tokio::test]
async fn other_addresses_get_a_single_listener() {
    let listeners = listen_tcp("127.0.0.2:0".parse().unwrap()).unwrap();
    assert_eq!(listeners.len(), 1);
}

#[tokio::test]
async fn a_stale_socket_is_replaced_and_one_in_use_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("pawl.sock");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists(), "the stale socket should remain");

    let listener = listen_unix(&path, FileAccess::Group).unwrap();
    let mode = fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o660);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

    let error = listen_unix(&path, FileAccess::Group)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("another process is already listening on it"),
        "{error}"
    );

    drop(listener);
    assert!(!path.exists());
}

#[tokio::test]
async fn a_file_that_is_not_a_socket_is_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    fs::write(&path, "kept").unwrap();

    assert!(listen_unix(&path, FileAccess::Group).is_err());
    assert_eq!(fs::read_to_string(&path).unwrap(), "kept");
}

#[tokio::test]
async fn the_socket_of_a_successor_is_not_removed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("pawl.sock");
    let first = listen_unix(&path, FileAccess::Group).unwrap();
    fs::remove_file(&path).unwrap();
    let second = listen_unix(&path, FileAccess::Group).unwrap();

    drop(first);
    assert!(path.exists());

    drop(second);
    assert!(!path.exists());
}

#[tokio::test]
async fn the_socket_mode_follows_the_file_access() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    for (access, expected) in [(FileAccess::Group, 0o660), (FileAccess::Everyone, 0o666)] {
        let path = dir.path().join(format!("{expected:o}.sock"));
        let _listener = listen_unix(&path, access).unwrap();
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, expected, "{mode:o}");
    }
}
