//! `pawl who`, which shows the holders of a key or of its permits, or whether a run is done.

use pawl_api::{KeyState, RunState, Success};
use pawl_lock::{
    Key, Occurrence,
    permit::{PermitCount, SemaphoreKeys},
};
use serde_json::{Value, json};

use crate::{
    clock,
    describe::{describe_key, describe_pause, describe_success, holder_name, is_free},
    error::{CliError, EXIT_FAILURE},
    show::{OutputFormat, ShowOptions, WithJson},
    sidecar::{self, RESPONSE_TIMEOUT, SidecarClient},
    text::printable,
};

/// How many permits are inspected at a time.
const MAX_CONCURRENT_LOOKUPS: usize = 16;

/// Prints the holders of a key, the number of its waiters, and its last success.
pub(crate) fn who(options: &ShowOptions, key: &Key) -> Result<(), CliError> {
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();
    let WithJson { body: state, json } = inspect(&sidecar, key)?;

    let mut lines = vec![format!(
        "{}; {}",
        describe_key(&state),
        describe_waiters(&state)
    )];
    if matches!(options.output, OutputFormat::Text) && is_free(&state) {
        let permits = describe_other_permits(&sidecar, key);
        if !permits.is_empty() {
            lines = permits;
        }
    }
    lines.extend(state.last_success.as_ref().map(describe_last_success));
    if let Some(error) = &state.last_success_error {
        lines.push(format!("the last success is unknown: {error}"));
    }

    options.print(&json, lines.join("\n"))
}

/// Prints whether a run is done, and returns the exit code that says so. If that is unknown, the
/// error has another code.
pub(crate) fn show_run(
    options: &ShowOptions,
    key: &Key,
    occurrence: &Occurrence,
) -> Result<u8, CliError> {
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();
    let name = sidecar::encode_key(occurrence.as_str());
    let path = format!("{}?occurrence={name}", sidecar.key_path("once", key));
    let WithJson::<RunState<'_>> { body: run, json } = sidecar.get_with_retries(&path)?;

    let (state, exit_code) = if run.done {
        ("done", 0)
    } else {
        ("not done", EXIT_FAILURE)
    };
    let mut lines = vec![format!(
        "the occurrence {} of {} is {state}",
        printable(&run.occurrence),
        printable(&run.key)
    )];
    lines.extend(run.last_success.as_ref().map(describe_last_success));
    if matches!(options.output, OutputFormat::Text) {
        lines.extend(describe_possible_loss(&sidecar, key));
    }

    options.print(&json, lines.join("\n"))?;
    Ok(exit_code)
}

/// Describes the recovery pause of a key, if it has one. Its mark may then be lost too.
fn describe_possible_loss(sidecar: &SidecarClient<'_>, key: &Key) -> Option<String> {
    match sidecar.get::<KeyState<'_>>(&sidecar.key_path("locks", key), RESPONSE_TIMEOUT) {
        Ok(state) => Some(format!(
            "grants are paused, because the backend may have lost locks and marks; {}",
            describe_pause(state.pause?)
        )),
        Err(error) => Some(format!("whether grants are paused is unknown: {error}")),
    }
}

/// Prints the holder of each permit of a key, and who waits for one.
pub(crate) fn who_has_permits(
    options: &ShowOptions,
    key: &Key,
    count: PermitCount,
) -> Result<(), CliError> {
    let keys = sidecar::semaphore_keys(key, count)?;
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();
    let inspect = |key: &Key| inspect(&sidecar, key);
    let permits: Vec<_> = keys.permits.iter().map(inspect).collect::<Result<_, _>>()?;
    let gate = keys.gate.as_ref().map(inspect).transpose()?;

    let mut lines: Vec<String> = (0_u8..)
        .zip(&permits)
        .map(|(number, permit)| format!("permit {number}: {}", describe_key(&permit.body)))
        .collect();
    lines.push(match gate.as_ref().map(|gate| &gate.body) {
        None => describe_waiters(&permits[0].body),
        Some(gate) if let Some(first) = gate.holders.first() => format!(
            "the first waiter is {}; behind it, {}",
            holder_name(first),
            describe_waiters(gate)
        ),
        Some(gate) if gate.waiting_callers > 0 => describe_waiters(gate),
        Some(_) => format!("no waiters with -j {}", permits.len()),
    });

    let permits: Value = permits.into_iter().map(|permit| permit.json).collect();
    let json = json!({ "permits": permits, "gate": gate.map(|gate| gate.json) });
    options.print(&json, lines.join("\n"))
}

/// Describes each permit of a free key that is not free itself. Nothing tells how many permits the
/// callers use, so this looks at all that are possible.
pub(crate) fn describe_other_permits(sidecar: &SidecarClient<'_>, key: &Key) -> Vec<String> {
    if pawl_lock::permit::base_key(key.as_str()).is_some() {
        return Vec::new();
    }

    // A long key has room only for the suffixes of fewer permits, or for none.
    let mut counts = (2..=PermitCount::MAX)
        .rev()
        .map(|count| PermitCount::try_new(count.into()));
    let keys = counts.find_map(|count| SemaphoreKeys::new(key, count.ok()?).ok());
    let permits = keys.map_or_default(|keys| keys.permits);

    let mut lines = Vec::new();
    let numbered: Vec<(usize, &Key)> = permits.iter().enumerate().skip(1).collect();
    for batch in numbered.chunks(MAX_CONCURRENT_LOOKUPS) {
        let timeout_at = clock::now().saturating_add(RESPONSE_TIMEOUT);
        let send = |&(number, permit): &(usize, &Key)| {
            let path = sidecar.key_path("locks", permit);
            (number, sidecar.send_get(&path, RESPONSE_TIMEOUT))
        };

        for (number, response) in batch.iter().map(send).collect::<Vec<_>>() {
            match response.and_then(|response| response.wait_for_body(sidecar, timeout_at)) {
                Ok(state) if is_free(&state) => {}
                Ok(state) => lines.push(format!("permit {number}: {}", describe_key(&state))),
                Err(error) => {
                    let key = key.as_str();
                    lines.push(format!("{key} itself is not locked, but its permits from {number} on are unknown: {error}"));
                    return lines;
                }
            }
        }
    }
    lines
}

fn inspect(
    sidecar: &SidecarClient<'_>,
    key: &Key,
) -> Result<WithJson<KeyState<'static>>, CliError> {
    sidecar.get_with_retries(&sidecar.key_path("locks", key))
}

/// Describes who waits for a key. A sidecar knows its own callers, but the backend's queue has one
/// entry for each sidecar, however many callers wait there.
fn describe_waiters(state: &KeyState<'_>) -> String {
    let callers = state.waiting_callers;
    let sidecars = state
        .waiting_sidecars
        .map_or_else(|| "unknown".to_owned(), |count| count.to_string());
    format!("callers waiting here: {callers}; sidecars in the backend's queue: {sidecars}")
}

fn describe_last_success(success: &Success<'_>) -> String {
    format!("last success: {}", describe_success(success))
}
