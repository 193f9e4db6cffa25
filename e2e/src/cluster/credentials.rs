//! Creates the certificates, keys and kubeconfigs of a cluster.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use rcgen::KeyPair;
use serde_json::json;

use super::{
    error::{Result, file_error},
    layout::ClusterLayout,
    network::ClusterNetwork,
};
use crate::server::certs::{CertificateAuthority, TlsIdentity};

/// The name of the cluster's only Node object.
pub const NODE_NAME: &str = "pawl";

/// The port on which the API server listens.
pub const API_PORT: u16 = 6443;

/// Creates the administrator's kubeconfig, and the components' credentials in the subdirectory
/// `credentials` of the state directory.
pub fn create(layout: &ClusterLayout, network: ClusterNetwork) -> Result<()> {
    let dir = layout.state_dir().join("credentials");
    fs::create_dir_all(&dir).map_err(file_error(&dir))?;
    let mut permissions = fs::metadata(&dir).map_err(file_error(&dir))?.permissions();
    permissions.set_mode(0o700);
    fs::set_permissions(&dir, permissions).map_err(file_error(&dir))?;

    let authority = CertificateAuthority::new("pawl-cluster");
    write(&dir.join("authority.crt"), &authority.certificate())?;

    let node = network.node_ip().to_string();
    let api = network.api_service_ip().to_string();
    let server = authority.issue(&[
        "kubernetes.default.svc",
        "kubernetes.default",
        "kubernetes",
        "localhost",
        "127.0.0.1",
        &node,
        &api,
    ]);
    write_identity(&dir, "api", &server)?;
    write_identity(&dir, "kubelet", &authority.issue(&[NODE_NAME, &node]))?;
    let to_kubelet = authority.issue_client("kube-apiserver", "system:masters");
    write_identity(&dir, "api-to-kubelet", &to_kubelet)?;

    let signing_key = KeyPair::generate().expect("the key can be created");
    write(&dir.join("accounts.key"), &signing_key.serialize_pem())?;
    write(&dir.join("accounts.pub"), &signing_key.public_key_pem())?;

    for (component, user, group) in [
        (
            "kube-controller-manager",
            "system:kube-controller-manager",
            "system:masters",
        ),
        ("kube-scheduler", "system:kube-scheduler", "system:masters"),
        ("kube-proxy", "system:kube-proxy", "system:node-proxier"),
        ("kubelet", "system:node:pawl", "system:nodes"),
    ] {
        let file = dir.join(format!("{component}.kubeconfig"));
        let client = authority.issue_client(user, group);
        write_kubeconfig(&file, &authority, &client, Ipv4Addr::LOCALHOST.into())?;
    }

    let admin = authority.issue_client("admin", "system:masters");
    write_kubeconfig(&layout.kubeconfig(), &authority, &admin, network.node_ip())
}

fn write_kubeconfig(
    file: &Path,
    authority: &CertificateAuthority,
    client: &TlsIdentity,
    host: IpAddr,
) -> Result<()> {
    let encode = |text: &str| BASE64_STANDARD.encode(text);
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "pawl",
        "clusters": [{"name": "pawl", "cluster": {
            "server": format!("https://{}", SocketAddr::new(host, API_PORT)),
            "certificate-authority-data": encode(&authority.certificate()),
        }}],
        "users": [{"name": "pawl", "user": {
            "client-certificate-data": encode(&client.certificate),
            "client-key-data": encode(&client.key),
        }}],
        "contexts": [{"name": "pawl", "context": {"cluster": "pawl", "user": "pawl"}}],
    });
    write(file, &config.to_string())
}

fn write_identity(dir: &Path, name: &str, identity: &TlsIdentity) -> Result<()> {
    write(&dir.join(format!("{name}.crt")), &identity.certificate)?;
    write(&dir.join(format!("{name}.key")), &identity.key)
}

fn write(file: &Path, text: &str) -> Result<()> {
    fs::write(file, text).map_err(file_error(file))?;
    fs::set_permissions(file, fs::Permissions::from_mode(0o600)).map_err(file_error(file))
}
