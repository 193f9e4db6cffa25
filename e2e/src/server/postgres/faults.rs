//! Faults for a Postgres server: shutdowns, crashes, restores and lagging standbys.

use std::{fs, thread, time::Duration};

use pawl_fixtures::wait::wait_for;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use super::{
    PostgresOptions, PostgresServer, SERVER_TIMEOUT, as_server_user, bin_dir, client_command,
    create_temp_dir, free_port, path_str, run,
};
use crate::server::{ChildProcess, clock::ShiftedClock};

impl PostgresServer {
    /// Shuts the server down cleanly (SIGINT), which terminates all client sessions.
    pub fn stop(&self) {
        self.stop_with(Signal::INT);
    }

    /// Starts a smart shutdown (SIGTERM), which waits for all client sessions to end. Returns once
    /// the server refuses new connections.
    ///
    /// # Panics
    /// If the server goes on accepting them.
    pub fn start_smart_shutdown(&self) {
        if let Some(process) = &*self.lock_process() {
            process.signal(Signal::TERM);
        }
        wait_for("the server to refuse connections")
            .within(SERVER_TIMEOUT)
            .block_until(|| self.try_sql("SELECT").is_err());
    }

    /// Returns whether the server's main process has ended.
    pub fn has_exited(&self) -> bool {
        let process = self.lock_process();
        process.as_ref().is_none_or(ChildProcess::has_exited)
    }

    /// Pauses the WAL writer, so that asynchronous commits are no longer flushed in the background.
    pub fn pause_wal_writer(&self) {
        self.signal_wal_writer(Signal::STOP);
    }

    fn signal_wal_writer(&self, signal: Signal) {
        let writer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'";
        self.signal_process(writer, signal);
    }

    /// Sends a signal to the server's process whose id the query `select_pid` returns.
    pub fn signal_process(&self, select_pid: &str, signal: Signal) {
        let process = self.sql(select_pid)[0].parse().ok().and_then(Pid::from_raw);
        kill_process(process.expect("the query returns a process id"), signal)
            .expect("the process exists");
    }

    /// Kills all of the server's processes at once (SIGKILL), and restarts it.
    pub fn kill_and_restart(&self) {
        let processes = self.signal_all(Signal::KILL);
        self.stop_with(Signal::KILL);

        // The new server refuses to start while an old process still uses the shared memory.
        let start = Instant::now();
        let is_alive = |process: &i32| {
            let stat = fs::read_to_string(format!("/proc/{process}/stat"));
            stat.is_ok_and(|stat| !stat.contains(") Z "))
        };
        while processes.iter().any(is_alive) && start.elapsed() < SERVER_TIMEOUT {
            thread::sleep(Duration::from_millis(5));
        }

        self.launch();
    }

    /// Kills the WAL writer. The server then terminates its other processes and runs crash
    /// recovery. Returns once it accepts queries again.
    ///
    /// # Panics
    /// If the server does not recover.
    pub fn kill_wal_writer(&self) {
        self.signal_wal_writer(Signal::KILL);

        wait_for("the recovery")
            .within(SERVER_TIMEOUT)
            .with_log(&|| self.log())
            .block_until(|| {
                self.log().contains("reinitializing") && self.try_sql("SELECT").is_ok()
            });
    }

    /// Runs a client program, such as `pg_dump`, against a database as the superuser.
    ///
    /// # Panics
    /// If the program fails.
    pub fn run_client(&self, program: &str, database: &str, arguments: &[&str]) {
        let address = self.options.address.to_string();
        let port = self.port.to_string();
        let connection_args = [
            "-h", &address, "-p", &port, "-U", "postgres", "-d", database,
        ];
        run(client_command(program)
            .args(connection_args)
            .args(arguments));
    }

    /// Makes transactions read-only by default, or writable again.
    ///
    /// # Panics
    /// If the server cannot be reached.
    pub fn set_read_only(&self, is_read_only: bool) {
        self.set_setting(&format!("default_transaction_read_only = {is_read_only}"));
    }

    /// Applies an `assignment` such as `fsync = on` to the running server.
    pub fn set_setting(&self, assignment: &str) {
        self.sql(&format!("ALTER SYSTEM SET {assignment}"));
        self.sql("SELECT pg_reload_conf()");
    }

    /// Makes commits wait for any one standby, even if there is none.
    pub fn require_synchronous_standby(&self) {
        self.set_setting("synchronous_standby_names = '*'");
        // The checkpointer is the process that puts this setting into effect.
        self.sql("CHECKPOINT");
    }

    /// Disconnects this standby from its primary.
    pub fn stop_replication(&self) {
        self.set_setting("primary_conninfo = ''");
        self.wait_for_wal_receiver(&[]);
    }

    /// Promotes this standby, and waits until it accepts writes.
    pub fn promote(&self) {
        assert_eq!(self.sql("SELECT pg_promote()"), ["t"]);
    }

    /// Takes a row lock on the row of one free key, and blocks for `duration` before releasing it.
    ///
    /// # Panics
    /// If the server cannot be reached.
    pub fn lock_free_row(&self, duration: Duration) {
        self.sql(&format!(
            "BEGIN; SELECT FROM pawl.locks WHERE hold IS NULL LIMIT 1 FOR UPDATE SKIP LOCKED; SELECT pg_sleep({}); COMMIT",
            duration.as_secs_f32()
        ));
    }

    /// Dumps the database, waits for `age`, and restores the dump.
    ///
    /// # Panics
    /// If the dump or the restore fails.
    pub fn restore_dump(&self, age: Duration) {
        let file = self.dir.path().join("dump");
        self.run_client("pg_dump", "postgres", &["-Fc", "-f", path_str(&file)]);

        thread::sleep(age);

        let options = [
            "--clean",
            "--if-exists",
            "--single-transaction",
            path_str(&file),
        ];
        self.run_client("pg_restore", "postgres", &options);
    }

    /// Ends the recovery pause after a crash, a promotion or a restore, as an administrator can.
    ///
    /// # Panics
    /// If the server cannot be reached.
    pub fn end_recovery_pause(&self) {
        self.sql("UPDATE pawl.epochs SET paused_until = now(), replaced_at = '-infinity'");
    }

    /// Starts a standby that has the server's current data, but receives no further changes. The
    /// server's `hba` must allow replication.
    ///
    /// # Panics
    /// If the standby cannot be created.
    #[must_use]
    pub fn start_lagging_standby(&self) -> Self {
        self.start_copy(self.options.clone(), Some("standby.signal"))
    }

    /// Starts a standby that streams the server's changes, and waits until it does. The server's
    /// `hba` must allow replication.
    ///
    /// # Panics
    /// If the standby cannot be created.
    #[must_use]
    pub fn start_streaming_standby(&self) -> Self {
        self.start_standby_through(self.port)
    }

    /// Like [`Self::start_streaming_standby`], but the standby connects to the proxy at `port`.
    ///
    /// # Panics
    /// If the standby cannot be created.
    #[must_use]
    pub fn start_standby_through(&self, port: u16) -> Self {
        self.start_standby(self.options.clone(), port)
    }

    /// Like [`Self::start_streaming_standby`], but the standby has its own wall clock.
    ///
    /// # Panics
    /// If the standby cannot be created.
    #[must_use]
    pub fn start_standby_with_clock(&self, clock: &ShiftedClock) -> Self {
        let mut options = self.options.clone();
        options.environment.extend(clock.environment());
        self.start_standby(options, self.port)
    }

    fn start_standby(&self, mut options: PostgresOptions, port: u16) -> Self {
        let primary = format!("host={} port={port} user=postgres", options.address);
        options.settings.push(("primary_conninfo", primary));
        let standby = self.start_copy(options, Some("standby.signal"));

        standby.wait_for_wal_receiver(&["streaming"]);
        standby
    }

    fn wait_for_wal_receiver(&self, status: &[&str]) {
        wait_for("the status of the WAL receiver")
            .within(SERVER_TIMEOUT)
            .with_log(&|| self.log())
            .block_until(|| self.sql("SELECT status FROM pg_stat_wal_receiver") == status);
    }

    /// Starts a base backup of this server, with further `settings`. Without a signal file, it
    /// recovers as after a crash. The server's `hba` must allow replication.
    ///
    /// # Panics
    /// If the backup cannot be created.
    #[must_use]
    pub fn start_backup(
        &self,
        settings: &[(&'static str, &str)],
        signal_file: Option<&str>,
    ) -> Self {
        let mut options = self.options.clone();
        let settings = settings.iter().map(|&(name, value)| (name, value.into()));
        options.settings.extend(settings);
        self.start_copy(options, signal_file)
    }

    fn start_copy(&self, options: PostgresOptions, signal_file: Option<&str>) -> Self {
        let dir = create_temp_dir();
        let data = dir.path().join("data");
        run(
            as_server_user(path_str(&bin_dir().join("pg_basebackup"))).args([
                "--host",
                &self.options.address.to_string(),
                "--port",
                &self.port.to_string(),
                "--username",
                "postgres",
                "--checkpoint",
                "fast",
                "--no-sync",
                "--pgdata",
                path_str(&data),
            ]),
        );

        let copy = Self {
            port: free_port(),
            dir,
            options,
            process: parking_lot::Mutex::new(None),
        };
        copy.configure();
        if let Some(name) = signal_file {
            copy.write_file(name, "");
        }
        copy.launch();
        copy
    }
}
