//! Words what is wrong with the Sentinels, as findings and as the errors of look-ups.

use pawl_lock::backend::{CallOutcome, ErrorCategory, Finding, status_reasons};

use super::{LookupResponses, SentinelClient, vote::NoPrimary};
use crate::redis::{RedisConfig, connection::contact::MIN_SENTINELS, errors::RedisBackendError};

impl SentinelClient {
    /// Returns the warnings about the Sentinels of the policy with this configuration.
    pub fn findings(&self, config: &RedisConfig) -> Vec<Finding> {
        let is_settled = (self.contact.iter()).any(|it| it.lock().is_settled(self.clock.now()));
        let silence = self.describe_silence().filter(|_| is_settled);

        let needs_list = config.recovery_pause && config.wait_replicas == 0;
        let unlisted = self.describe_unlisted().filter(|_| needs_list);

        let problems = [
            (status_reasons::NODES_DOWN, silence),
            (status_reasons::SENTINEL_DISAGREES, self.describe_dissent()),
            (status_reasons::SENTINELS_UNLISTED, unlisted),
        ];
        let warnings = problems.map(|(reason, it)| it.map(|it| Finding::warning(reason, it)));
        warnings.into_iter().flatten().collect()
    }

    /// Names the Sentinels that are silent, if there are any.
    fn describe_silence(&self) -> Option<String> {
        let contact = self.contact.as_ref()?.lock();
        let silent = contact.silent(self.clock.now());
        let names: Vec<_> = silent.map(|index| self.nodes[index].name()).collect();

        (!names.is_empty()).then(|| {
            format!(
                "{} of {} Sentinels are not responding ({}): locks stop while most of them are \
                 silent, because those could replace the primary unnoticed",
                names.len(),
                self.nodes.len(),
                names.join(", ")
            )
        })
    }

    /// Names the Sentinels that contradict the others, if there are any.
    fn describe_dissent(&self) -> Option<String> {
        let vote = self.vote.lock();
        let claims = vote.dissent().iter().map(|report| {
            let sentinel = self.nodes[report.sentinel].name();
            format!("{sentinel} names {}", report.address.name())
        });
        let claims = Vec::from_iter(claims).join(", ");
        let in_use = (vote.primary())
            .map_or_default(|primary| format!(", but locks are at {}", primary.address.name()));

        (!claims.is_empty()).then(|| {
            format!(
                "the Sentinels disagree on the primary {} ({claims}{in_use}): make all of them \
                 monitor the same server, because a new connection needs a majority",
                self.name
            )
        })
    }

    /// Explains that too few Sentinels are listed, if they know of more.
    fn describe_unlisted(&self) -> Option<String> {
        let listed = self.nodes.len();
        let reports = self.latest_reports.lock();
        let known = (reports.iter().flatten().map(|it| it.known_sentinels)).max()?;

        (listed < known.min(MIN_SENTINELS)).then(|| {
            format!(
                "the policy lists only {listed} of {known} Sentinels, so a sidecar that is cut off \
                 together with the primary keeps granting locks after a failover: list each \
                 Sentinel by its own address, at least {MIN_SENTINELS}, or set waitReplicas"
            )
        })
    }

    pub(super) fn silence_error(&self, cause: Option<&RedisBackendError>) -> RedisBackendError {
        let silence = self.describe_silence().unwrap_or_default();
        let cause = cause.map_or_default(|cause| format!("; {}", cause.message));
        connection_error(format!("{silence}{cause}")).with_reason(status_reasons::QUORUM_LOST)
    }

    pub(super) fn lookup_error(
        &self,
        problem: NoPrimary,
        responses: LookupResponses,
    ) -> RedisBackendError {
        let not_found = |problem: &str| format!("cannot find the primary {}: {problem}", self.name);
        let too_few = not_found(&format!(
            "{} of {} Sentinels have reported it, which is too few",
            responses.reports.len(),
            self.nodes.len()
        ));

        match (problem, responses.best_error) {
            (NoPrimary::TooFewReports, Some(cause)) if responses.reports.is_empty() => cause,
            (NoPrimary::TooFewReports, Some(cause)) => RedisBackendError {
                message: format!("{too_few}; {}", cause.message).into(),
                ..cause
            },
            (NoPrimary::TooFewReports, None) => connection_error(too_few),
            (NoPrimary::Outdated, _) => connection_error(not_found(
                "the Sentinels that responded have not seen the latest failover",
            )),
            (NoPrimary::Tie, _) => {
                let dissent = self.describe_dissent();
                connection_error(dissent.unwrap_or_else(|| not_found("the Sentinels disagree")))
                    .with_reason(status_reasons::SENTINEL_DISAGREES)
            }
        }
    }
}

fn connection_error(message: String) -> RedisBackendError {
    RedisBackendError::new(ErrorCategory::Connection, CallOutcome::NotApplied, message)
}
