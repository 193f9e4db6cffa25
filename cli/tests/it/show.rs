//! The subcommands other than `run`.

use serde_json::Value;

use crate::support::Site;

#[test]
fn who_and_list_show_the_holder() {
    let (site, _sidecar) = Site::running();
    assert_eq!(site.pawl("who k").exits(0), "k is free; waiters: 0\n");

    let _holder = site.hold("--owner ann k", "echo $PAWL_FENCING_TOKEN > token");
    let who = site.pawl("who k").exits(0);
    assert!(
        who.starts_with("k is held by ann (exclusive) since 20"),
        "{who}"
    );
    assert_eq!(site.who()["owner"], "ann");

    let list = site.pawl("list").exits(0);
    let lines: Vec<&str> = list.lines().collect();
    assert!(
        lines[0].starts_with("KEY  OWNER  MODE       STATE  TOKEN"),
        "{list}"
    );
    assert!(
        lines[1].starts_with(&format!(
            "k    ann    exclusive  held   {}",
            site.line("token")
        )),
        "{list}"
    );
    assert_eq!(lines[2..], ["leases: 1; waiters: 0"]);

    let list: Value = serde_json::from_str(&site.pawl("list --output json").exits(0)).unwrap();
    assert_eq!(list["leases"][0]["key"], "k");
}

#[test]
fn fence_refuses_an_older_token_with_76() {
    let (site, _sidecar) = Site::running();

    assert_eq!(
        site.pawl("fence k 42").exits(0),
        "42 is the newest token of k\n"
    );
    assert!(
        site.pawl("fence k 43 -o json")
            .exits(0)
            .contains("\"highest\":43")
    );

    site.pawl("fence k 42").fails(76, "43 was presented before");
    site.pawl("fence k 0").fails(64, "fencingToken");
}

#[test]
fn completions_and_man_pages_name_the_options() {
    let site = Site::new("");

    for shell in ["bash", "zsh", "fish"] {
        assert!(
            site.pawl(&format!("completions {shell}"))
                .exits(0)
                .contains("standby")
        );
    }

    site.pawl("man .").exits(0);
    assert!(site.read("pawl.1").contains("Exit codes"));
    assert!(site.read("pawl-run.1").contains("standby"));
    site.pawl("man none").fails(64, "cannot write to none");
}
