//! Creates the data directory of a new server.

use std::{fs, path::Path, sync::OnceLock};

use rustix::process::getuid;

use super::package::{as_server_user, bin_dir, create_temp_dir, path_str, run};

/// Creates a new database cluster. This takes several seconds.
pub(super) fn initdb(data: &Path) {
    let initdb = bin_dir().join("initdb");
    run(as_server_user(path_str(&initdb)).args([
        "-D",
        path_str(data),
        "-U",
        "postgres",
        "-A",
        "trust",
        "-E",
        "UTF8",
        "--locale=C",
        "-N",
    ]));
}

/// Copies the template cluster, which all of this user's test processes share.
pub(super) fn copy(data: &Path) {
    // The server's user copies the files, because it must own them.
    run(as_server_user("cp").args(["-a", path_str(template_dir()), path_str(data)]));
}

/// Returns the template's data directory, and creates it on first use.
fn template_dir() -> &'static Path {
    static TEMPLATE: OnceLock<std::path::PathBuf> = OnceLock::new();

    TEMPLATE.get_or_init(|| {
        let version = bin_dir().parent().and_then(Path::file_name);
        let version = version
            .and_then(|name| name.to_str())
            .expect("the directory is named after the version");
        let user = getuid().as_raw();
        let template = std::env::temp_dir().join(format!("pawl-e2e-template-{version}-{user}"));

        if !template.exists() {
            let dir = create_temp_dir();
            let data = dir.path().join("data");
            initdb(&data);
            // If several processes race, the first rename wins and the others discard their copy.
            drop(fs::rename(&data, &template));
        }

        template
    })
}
