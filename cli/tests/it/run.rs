//! The options, exit codes and signal handling of `pawl run`.

use std::os::unix::process::ExitStatusExt;

use rustix::process::Signal;

use crate::support::{MEMORY, PAWL, Process, Site, WORK, children, eventually, pid, state, until};

#[test]
fn the_command_gets_its_words_and_variables_and_sets_the_exit_code() {
    let (site, _sidecar) = Site::running();

    assert_eq!(
        site.pawl("run -n k -- echo $HOME ; -n *").exits(0),
        "$HOME ; -n *\n"
    );
    site.run("-n k", "exit 7").exits(7);
    site.run("-n k", "kill -USR1 $$").exits(138);

    let line = "echo $PAWL_POLICY \"$PAWL_KEY\" $PAWL_URL; echo $PAWL_FENCING_TOKEN; pawl who -o json \"$PAWL_KEY\"";
    let output = site.run("/é//?%", line).exits(0);
    let [variables, token, key_state] = output.lines().collect::<Vec<_>>()[..] else {
        panic!("{output}");
    };
    assert_eq!(
        variables,
        format!("p /é//?% unix:{}", site.path("api").display())
    );
    assert!(
        key_state.contains(&format!("\"fencingToken\":{token},")),
        "{output}"
    );
}

#[test]
fn a_busy_key_is_75_or_is_waited_for_beyond_max_wait() {
    let site = Site::new(&format!("{MEMORY}, acquire: {{maxWait: 1ms}}"));
    let _sidecar = site.sidecar(&[]);
    let (mut holder, _) = site.hold("--owner ann k", "");

    let mut first = site.run("k", "echo first >> order");
    first.prints("waiting at position 1: k is held by ann (exclusive) since 20");
    let mut second = site.run("-w 2h30m k", "echo second >> order");
    second.prints("waiting at position 2");

    site.pawl("run -n k -- true").fails(75, "held by ann");
    site.pawl("run -n -E 0 k -- false").exits(0);
    assert_eq!(site.pawl("run -q -w 0.2 k -- true").exits(75), "");

    site.touch("go");
    holder.exits(0);
    assert_eq!(first.exits(0).lines().count(), 1);
    second.exits(0);
    assert_eq!(site.read("order"), "first\nsecond\n");
}

#[test]
fn shared_holders_run_together() {
    let (site, _sidecar) = Site::running();
    let _holder = site.hold("-s k", "");

    site.pawl("run -n -s k -- true").exits(0);
    site.pawl("run -n k -- true").exits(75);
}

#[test]
fn signals_are_forwarded_and_end_a_waiter() {
    let (site, _sidecar) = Site::running();
    let (mut holder, _) = site.hold("k", "trap 'echo > hup' HUP; trap 'exit 3' TERM");

    for signal in [Signal::TERM, Signal::INT] {
        let mut waiter = site.run("k", "echo > ran");
        waiter.prints("waiting");
        waiter.signal(signal);
        let status = waiter.status();
        let expected = if signal == Signal::INT {
            (None, Some(2))
        } else {
            (Some(143), None)
        };
        assert_eq!((status.code(), status.signal()), expected);
    }

    holder.signal(Signal::HUP);
    site.line("hup");
    holder.signal(Signal::TERM);
    holder.exits(3);
    assert!(!site.path("ran").exists());
}

#[test]
fn nohup_reaches_the_command() {
    let (site, _sidecar) = Site::running();
    let args = [PAWL, "run", "k", "-c", "kill -HUP $$; exit 4"];

    Process::start(site.command("nohup").args(args)).exits(4);
}

#[test]
fn the_key_is_held_until_the_whole_group_has_ended() {
    let (site, _sidecar) = Site::running();
    let mut wrapper = site.run("k", &format!("({WORK}) & exit 5"));
    let leader = pid(&site.line("pid"));
    until("the command ends", || state(leader).is_none());

    site.pawl("run -w 200ms k -- true").exits(75);

    site.touch("go");
    wrapper.exits(5);
    site.pawl("run -n k -- true").exits(0);
}

#[test]
fn a_daemon_that_left_the_group_does_not_keep_the_key() {
    let (site, _sidecar) = Site::running();

    site.run("k", &format!("setsid sh -c '{WORK}' &")).exits(0);
    let daemon = pid(&site.line("pid"));

    site.pawl("run -n k -- true").exits(0);
    assert!(state(daemon).is_some());
}

#[test]
fn as_pid_1_it_reaps_orphans_and_forwards_term() {
    let (site, _sidecar) = Site::running();
    let line = format!("(setsid true &); (true &); {WORK}");
    let mut command = site.command("unshare");
    command.args(["--map-root-user", "--pid", "--kill-child", "--mount-proc"]);
    let mut unshare = Process::start(command.args([PAWL, "run", "k", "-c", &line]));

    site.line("pid");
    let wrapper = eventually("the wrapper", || children(unshare.id()).pop());
    until("only command and guard are left", || {
        children(wrapper).len() == 2
    });

    rustix::process::kill_process(wrapper, Signal::TERM).unwrap();
    unshare.exits(143);
}
