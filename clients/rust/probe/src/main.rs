//! The conformance probe of `pawl-client`. `clients/conformance/README.md` specifies its protocol.
//!
//! The runtime has a single thread, so that a busy command really blocks the client's tasks.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pawl_client::operation::{Lead, Lock, Once, TryLock};
use pawl_client::testing::MemorySidecar;
use pawl_client::{Acquire, Client, ClientBuilder, Lease, OnceOutcome};
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

mod protocol;

use protocol::{Failure, describe_lease, duration, set, write};

#[derive(Default)]
struct Probe {
    client: Mutex<Option<Client>>,
    calls: Mutex<HashMap<u64, Arc<Call>>>,
}

/// A command, and what later commands need in order to refer to it.
#[derive(Default)]
struct Call {
    id: u64,
    command: Value,
    cancel: CancellationToken,
    lease: Mutex<Option<Lease>>,
    finish: Notify,
    work_error: Mutex<Option<String>>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), serde_json::Error> {
    let logger = tracing_subscriber::fmt().with_writer(std::io::stderr);
    logger.with_max_level(tracing::Level::TRACE).init();

    let (sender, mut lines) = mpsc::channel(64);
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lines().map_while(Result::ok);
        input.try_for_each(|line| sender.blocking_send(line))
    });

    let probe = Arc::new(Probe::default());
    let mut tasks = JoinSet::new();
    while let Some(line) = lines.recv().await {
        let command: Value = serde_json::from_str(&line)?;
        let call = Arc::new(Call {
            id: command["id"].as_u64().unwrap_or_default(),
            command,
            ..Call::default()
        });

        probe.calls.lock().insert(call.id, Arc::clone(&call));
        tasks.spawn(Arc::clone(&probe).serve(call));
    }
    Ok(())
}

impl Probe {
    async fn serve(self: Arc<Self>, call: Arc<Call>) {
        let result = call.cancel.run_until_cancelled(self.run(&call)).await;
        let reply = match result.unwrap_or_else(|| Err(Failure::new("Cancelled", "dropped"))) {
            Ok(result) => json!({"ok": result}),
            Err(Failure(error)) => json!({"error": error}),
        };
        write(call.id, reply);

        if let ("finish", Ok(target)) = (call.op(), self.target(&call)) {
            target.report_release().await;
        } else if !matches!(call.op(), "lock" | "tryLock") {
            // A cancelled `once` or `lead` ends its lease only if no clone is left.
            call.lease.lock().take_if(|_| call.cancel.is_cancelled());
        } else if let Ok(lease) = call.lease() {
            call.report_loss(&lease).await;
        }
    }

    async fn run(&self, call: &Call) -> Result<Value, Failure> {
        let command = &call.command;
        let double = MemorySidecar::shared();

        match call.op() {
            "lock" | "tryLock" | "once" | "lead" => {
                return call.acquire(&self.client()?, self.outer_lease(call)).await;
            }
            "holder" => return call.holder(&self.client()?).await,
            "client" => *self.client.lock() = Some(build_client(&command["options"])?),
            "finish" => {
                let target = self.target(call)?;
                *target.work_error.lock() = command["error"].as_str().map(str::to_owned);
                target.finish.notify_one();
            }
            "cancel" => self.target(call)?.cancel.cancel(),
            "release" => self.target(call)?.lease()?.release().await?,
            "check" => {
                std::thread::sleep(duration(&command["busyMs"])?.unwrap_or_default());
                self.target(call)?.lease()?.check()?;
            }
            "remaining" => {
                let remaining = self.target(call)?.lease()?.remaining();
                return Ok(json!({"ms": remaining.as_secs_f64() * 1000.0}));
            }
            "resources" => return Ok(json!({"count": count_resources()})),
            "hold" => double.hold(call.key())?,
            "free" => double.free(call.key())?,
            "lose" => double.lose(call.key())?,
            "fail" => double.fail(),
            "recover" => double.recover(),
            _ => return Err(missing("such command")),
        }
        Ok(json!({}))
    }

    fn client(&self) -> Result<Client, Failure> {
        self.client.lock().clone().ok_or_else(|| missing("client"))
    }

    /// Returns the lease that a re-entrant acquire is passed.
    fn outer_lease(&self, call: &Call) -> Option<Lease> {
        let is_reentrant = call.command["options"]["reentrant"] == true;
        let id = call.command["inside"].as_u64().filter(|_| is_reentrant)?;
        self.calls.lock().get(&id)?.lease().ok()
    }

    fn target(&self, call: &Call) -> Result<Arc<Call>, Failure> {
        let id = call.command["call"].as_u64();
        let target = id.and_then(|id| self.calls.lock().get(&id).cloned());
        target.ok_or_else(|| missing("such call"))
    }
}

impl Call {
    fn op(&self) -> &str {
        self.command["op"].as_str().unwrap_or_default()
    }

    fn key(&self) -> &str {
        self.command["key"].as_str().unwrap_or_default()
    }

    fn keys(&self) -> Vec<&str> {
        match self.command["keys"].as_array() {
            Some(keys) => keys.iter().filter_map(Value::as_str).collect(),
            None => vec![self.key()],
        }
    }

    fn lease(&self) -> Result<Lease, Failure> {
        self.lease.lock().clone().ok_or_else(|| missing("lease"))
    }

    /// Runs one of the four operations.
    async fn acquire(&self, client: &Client, outer: Option<Lease>) -> Result<Value, Failure> {
        let options = &self.command["options"];
        let flag = |name: &str| (options[name] == true).then_some(());
        let wait = duration(&options["waitMs"])?;
        let permits = options["permits"].as_u64().and_then(|n| n.try_into().ok());

        match self.op() {
            "lock" => {
                let lock = configure(client.lock_all(self.keys()), options)?;
                let lock = set(lock, wait, Acquire::<Lock>::wait);
                let lock = set(lock, flag("shared"), |lock, ()| lock.shared());
                let lock = set(lock, permits, Acquire::<Lock>::permits);
                let lock = set(lock, outer.as_ref(), Acquire::reentrant);
                Ok(self.adopt(&lock.await?))
            }
            "tryLock" => {
                let lock: Acquire<TryLock> = configure(client.try_lock_all(self.keys()), options)?;
                let lock = set(lock, flag("shared"), |lock, ()| lock.shared());
                let lock = set(lock, permits, Acquire::<TryLock>::permits);
                let lock = set(lock, duration(&options["timeoutMs"])?, Acquire::timeout);
                let lock = set(lock, outer.as_ref(), Acquire::reentrant);
                Ok(lock.await?.map_or(json!({}), |lease| self.adopt(&lease)))
            }
            "once" => {
                let job = configure(client.once(self.key()), options)?;
                let job = set(job, wait, Acquire::<Once>::wait);
                let job = set(job, options["occurrence"].as_str(), Acquire::occurrence);
                let job = set(job, duration(&options["keepMs"])?, Acquire::keep);
                let job = set(job, flag("skipIfHeld"), |job, ()| job.skip_if_held());
                let outcome = job.run(|lease| self.work(lease)).await?;
                Ok(json!({"ran": outcome == OnceOutcome::Ran(())}))
            }
            _ => {
                let campaign = configure(client.lead(self.key()), options)?;
                let campaign = set(campaign, permits, Acquire::<Lead>::permits);
                let renews = flag("renewByClient");
                let campaign = set(campaign, renews, |lead, ()| lead.renew_by_client());
                campaign.run(|lease| self.work(lease)).await?;
                Ok(json!({}))
            }
        }
    }

    async fn holder(&self, client: &Client) -> Result<Value, Failure> {
        let holder = match self.command["options"]["policy"].as_str() {
            Some(policy) => client.holder_in(policy, self.key()).await?,
            None => client.holder(self.key()).await?,
        };
        let fields = holder.map(|holder| json!({"owner": holder.owner, "token": holder.token}));
        Ok(fields.unwrap_or_else(|| json!({})))
    }

    /// Records a lease, and returns its description.
    fn adopt(&self, lease: &Lease) -> Value {
        *self.lease.lock() = Some(lease.clone());
        describe_lease(lease)
    }

    async fn work(&self, lease: Lease) -> Result<(), String> {
        let mut event = self.adopt(&lease);
        event["event"] = "started".into();
        write(self.id, event);

        tokio::select! {
            () = self.finish.notified() => {}
            () = self.report_loss(&lease) => self.finish.notified().await,
        }
        self.work_error.lock().take().map_or(Ok(()), Err)
    }

    /// Waits for the signal like a task that the work has left behind.
    async fn report_release(&self) {
        let Ok(lease) = self.lease() else {
            return;
        };
        if lease.lost().await.reason == "released" {
            write(self.id, json!({"event": "released"}));
        }
    }

    async fn report_loss(&self, lease: &Lease) {
        let lost = lease.lost().await;
        if lost.reason == "released" {
            return;
        }

        let now = jiff::Timestamp::now().as_duration().as_secs_f64();
        let event = json!({"event": "lost", "reason": lost.reason, "atMs": now * 1000.0});
        write(self.id, event);

        if let Ok(Some(delay)) = duration(&self.command["callbackMs"]) {
            tokio::time::sleep(delay).await;
        }
    }
}

fn build_client(options: &Value) -> Result<Client, Failure> {
    let text = |name: &str| options[name].as_str();
    let retry_for = duration(&options["retryForMs"])?;

    let builder = set(Client::builder(), text("url"), ClientBuilder::url);
    let builder = set(builder, text("policy"), ClientBuilder::policy);
    let builder = set(builder, text("tokenFile"), ClientBuilder::token_file);
    Ok(set(builder, retry_for, ClientBuilder::retry_for).build()?)
}

/// Sets the options that all four operations have.
fn configure<Op>(call: Acquire<Op>, options: &Value) -> Result<Acquire<Op>, Failure> {
    let call = set(call, options["policy"].as_str(), Acquire::policy);
    let call = set(call, options["owner"].as_str(), Acquire::owner);
    let call = set(call, duration(&options["ttlMs"])?, Acquire::ttl);
    let call = set(call, duration(&options["maxHoldMs"])?, Acquire::max_hold);
    let call = set(call, duration(&options["minHoldMs"])?, Acquire::min_hold);
    Ok(set(call, duration(&options["marginMs"])?, Acquire::margin))
}

/// Counts the threads and tasks. Every timer belongs to a task.
fn count_resources() -> usize {
    let threads = std::fs::read_dir("/proc/self/task").map_or(0, Iterator::count);
    let runtime = tokio::runtime::Handle::current();
    threads + runtime.metrics().num_alive_tasks()
}

fn missing(what: &str) -> Failure {
    Failure::new("Probe", &format!("there is no {what}"))
}
