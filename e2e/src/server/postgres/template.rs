//! Creates the data directory of a new server.

use std::{fs, path::Path, sync::OnceLock};

use rustix::process::getuid;

use super::package::{as_server_user, path, programs, run, temp_folder};

/// Creates a new database cluster. This takes several seconds.
pub(super) fn initdb(data: &Path) {
    let initdb = programs().join("initdb");
    run(as_server_user(path(&initdb)).args([
        "-D",
        path(data),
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
    run(as_server_user("cp").args(["-a", path(template()), path(data)]));
}

/// Returns the template's data directory, and creates it on first use.
fn template() -> &'static Path {
    static MADE: OnceLock<std::path::PathBuf> = OnceLock::new();

    MADE.get_or_init(|| {
        let version = programs().parent().and_then(Path::file_name);
        let version = version
            .and_then(|name| name.to_str())
            .expect("the directory is named after the version");
        let user = getuid().as_raw();
        let template = std::env::temp_dir().join(format!("pawl-e2e-template-{version}-{user}"));

        if !template.exists() {
            let folder = temp_folder();
            let data = folder.path().join("data");
            initdb(&data);
            // If several processes race, the first rename wins and the others discard their copy.
            drop(fs::rename(&data, &template));
        }

        template
    })
}
