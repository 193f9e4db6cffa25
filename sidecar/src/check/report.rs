//! The report of `--check`, which has a line for each policy and for everything that was skipped.

use std::fmt::{self, Display};

use pawl_crds::conditions::reasons;
use serde_json::Value;

use super::{backend_ready_condition, items};
use crate::cli::CheckScope;

#[derive(Default)]
pub(super) struct Report {
    /// Each line's file or document, and its text.
    lines: Vec<(String, String)>,
    has_policy: bool,
    has_problem: bool,
    advises_rendering: bool,
}

impl Report {
    /// Returns whether there is a policy, and no problem. A program that fails before a pipe leaves
    /// the input empty, which must not pass.
    pub(super) const fn has_passed(&self) -> bool {
        self.has_policy && !self.has_problem
    }

    /// Adds a line that does not change the result.
    pub(super) fn note(&mut self, source: &str, text: impl Display) {
        self.lines.push((source.to_owned(), text.to_string()));
    }

    pub(super) fn reject(&mut self, source: &str, message: impl Display) {
        self.reject_as(source, reasons::INVALID, message);
    }

    /// Ends the report with the advice for a file that kubectl never gets as it is.
    pub(super) const fn advise_rendering(&mut self) {
        self.advises_rendering = true;
    }

    fn reject_as(&mut self, source: &str, reason: &str, message: impl Display) {
        self.note(source, format_args!("rejected ({reason}): {message}"));
        self.has_problem = true;
    }

    /// Adds the policies and the refused files of a `/status` document.
    pub(super) fn add_status(&mut self, status: &Value, scope: CheckScope) {
        for error in items(status, "faults") {
            self.reject_as(
                text(&error["file"]),
                text(&error["reason"]),
                text(&error["message"]),
            );
        }

        for policy in items(status, "policies").filter(|policy| policy["state"] != "Refused") {
            let [file, name, backend] = ["file", "name", "backend"].map(|name| text(&policy[name]));
            let line = format!("the policy {name} is valid; its backend is {backend}");
            self.has_policy = true;

            match scope {
                CheckScope::Files => self.note(file, line),
                CheckScope::Backends => self.add_health(file, &line, policy),
            }
        }
    }

    /// Adds a policy's line with the health of its backend, and then the backend's warnings.
    fn add_health(&mut self, file: &str, line: &str, policy: &Value) {
        let explain =
            |value: &Value| format!("({}): {}", text(&value["reason"]), text(&value["message"]));
        let ready = backend_ready_condition(policy);
        let is_ready = ready["status"] == "True";
        self.has_problem |= !is_ready;

        let summary = if is_ready { "is ready" } else { "is not ready" };
        self.note(
            file,
            format_args!("{line}, which {summary} {}", explain(ready)),
        );
        for finding in items(policy, "findings").filter(|finding| finding["isFatal"] == false) {
            self.note(file, format_args!("warning {}", explain(finding)));
        }
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = Vec::from_iter(&self.lines);
        lines.sort_by_cached_key(|(source, _)| sort_key(source));
        for (source, text) in lines {
            writeln!(f, "{source}: {text}")?;
        }

        if self.advises_rendering {
            writeln!(
                f,
                "note: for a patch or a template, check the rendered output instead, as in \
                 `kubectl kustomize DIR | pawl-sidecar --check -`"
            )?;
        }
        if !self.has_policy && !self.has_problem {
            writeln!(
                f,
                "no policies found; in a directory, file names must end in .yaml, .yml or .json"
            )?;
        }
        Ok(())
    }
}

/// Sorts `FILE:LINE:COLUMN` by its file, and then by its numbers.
fn sort_key(source: &str) -> Vec<(Option<usize>, &str)> {
    source
        .split(':')
        .map(|part| (part.parse().ok(), part))
        .collect()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
