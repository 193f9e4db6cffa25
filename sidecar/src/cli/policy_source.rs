//! The flags that say where the policies come from: a directory, a backend's URL, or `--dev`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use pawl_backends::Access;
use pawl_crds::{
    BackendKind, PolicyParseError,
    names::{API_VERSION, KIND},
};
use pawl_kit::config::{ConfigError, SettingName};
use pawl_lock::invisible;
use serde_json::{Value, json};

use super::{
    backend_url::{BackendUrl, ReadVariable, SEE_URLS, prefer_tls_field},
    directory_parser,
};
use crate::{policy::InlinePolicy, private};

const POLICIES: SettingName = SettingName::new("--policies", "PAWL_POLICIES");
const BACKEND: SettingName = SettingName::new("--backend", "PAWL_BACKEND");
const SET: SettingName = SettingName::new("--set", "PAWL_SET");
const DEV: SettingName = SettingName::new("--dev", "PAWL_DEV");

/// The name of a policy that is defined by flags, unless `--set metadata.name` gives another.
const DEFAULT_POLICY_NAME: &str = "default";
/// The maximum length of a field's path in `--set`, which bounds the depth of the document.
const MAX_FIELD_LENGTH: usize = 128;

/// The flags that select a [`PolicySource`].
#[derive(Args)]
pub(super) struct PolicySourceArgs {
    /// Directory of policies, with one LockPolicy (YAML or JSON) per file; watched for changes
    #[arg(
        long,
        env = "PAWL_POLICIES",
        value_name = "DIR",
        help_heading = "Policies"
    )]
    #[arg(value_parser = directory_parser())]
    policies: Option<PathBuf>,
    /// Serve one policy, named `default`, on this backend: memory, kubernetes, redis://…,
    /// rediss://…, redlock:A,B,C, sentinel:NAME@A,B,C, cluster:A,B,C, postgres://…, etcd://A,B,C,
    /// etcds://…, zookeeper://A,B,C, s3://…, gs://… or az://…. A URL with a password is accepted
    /// only in the environment variable [env: PAWL_BACKEND]
    // The variable is not left to clap, which does not tell it apart from an argument.
    #[arg(
        long,
        value_name = "URL",
        conflicts_with = "check",
        help_heading = "Policies"
    )]
    backend: Option<String>,
    /// With --backend or --dev: set a field of the policy, such as lease.ttl=30s, keys.prefix=shop
    /// or metadata.name=jobs. Can be repeated. The variable takes one field per line, and is
    /// applied first [env: PAWL_SET]
    // The variable is not left to clap, which would drop all of it if the flag is given.
    #[arg(long, value_name = "FIELD=VALUE", help_heading = "Policies")]
    set: Vec<String>,
    /// For an application's tests, not for production: serve every policy name from memory, and
    /// accept any --listen address and any Host
    #[arg(
        long,
        env = "PAWL_DEV",
        conflicts_with = "check",
        help_heading = "Policies"
    )]
    dev: bool,
    /// For a program that starts a sidecar of its own: read the backend's URL from standard input,
    /// serve only a new Unix socket, print its address, and drain when standard input closes
    #[arg(long, conflicts_with_all = ["check", "backend"], hide = true)]
    private: bool,
    /// With --private: refuse a password in the URL, because the parent received it as an argument
    #[arg(long, requires = "private", hide = true)]
    from_argument: bool,
    /// With --private: limit what the sidecar changes at the server
    #[arg(long, requires = "private", hide = true)]
    access: Option<LimitedAccess>,
}

/// The values of `--access`.
#[derive(Clone, Copy, ValueEnum)]
enum LimitedAccess {
    Guest,
    ReadOnly,
}

/// Where the sidecar's policies come from.
#[derive(Clone, Debug)]
pub enum PolicySource {
    /// `--policies`: the files in this directory.
    Directory(PathBuf),
    /// `--check` with paths: the policies among these manifests, which are never served.
    Manifests(Vec<PathBuf>),
    /// `--backend`: this one policy.
    Backend(InlinePolicy),
    /// `--private`: this one policy, served only to the parent process. See [`private`].
    Private(InlinePolicy),
    /// `--dev`: a copy of this policy for every name that a caller uses.
    Dev(InlinePolicy),
}

impl PolicySourceArgs {
    pub(super) const fn has_directory(&self) -> bool {
        self.policies.is_some()
    }

    /// Validates the flags. With `--private`, this blocks until the parent has sent the URL.
    pub(super) fn into_source(self) -> Result<PolicySource, ConfigError> {
        // A value that is not UTF-8 must not count as unset.
        let variable = |name| {
            let value = std::env::var_os(name).unwrap_or_default();
            value.to_string_lossy().into_owned()
        };

        let set_variable = variable(SET.env);
        let flags = self.set.iter().map(String::as_str);
        let assignments = set_variable.lines().chain(flags).map(invisible::trim);
        let assignments: Vec<_> = assignments.filter(|line| !line.is_empty()).collect();

        let url = if self.private {
            private::leave_terminal();
            Some(private::read_backend_url().map_err(|error| {
                let problem = format!("cannot read the URL from standard input: {error}");
                ConfigError::new(BACKEND, problem, "pass it on a single line")
            })?)
        } else {
            let from_variable = Some(variable(BACKEND.env)).filter(|url| !url.is_empty());
            self.backend.clone().or(from_variable)
        };

        let conflict = |setting, other: SettingName| {
            let problem = format!("it cannot be combined with {other}");
            Err(ConfigError::new(setting, problem, "remove one of them"))
        };
        match (self.policies, url, self.dev) {
            (Some(_), None, false) if !assignments.is_empty() => conflict(SET, POLICIES),
            (Some(dir), None, false) => Ok(PolicySource::Directory(dir)),
            (None, Some(url), false) => {
                let url = parse_url(&url, &|name| std::env::var(name).ok())?;
                if (self.backend.is_some() || self.from_argument) && url.has_password {
                    let problem = "the argument contains a password, which other users can read";
                    let remedy = "pass the URL in the PAWL_BACKEND environment variable instead";
                    return Err(ConfigError::new(BACKEND, problem, remedy));
                }

                if self.private {
                    let access = match self.access {
                        None => Access::Full,
                        Some(LimitedAccess::Guest) => Access::Guest,
                        Some(LimitedAccess::ReadOnly) => Access::ReadOnly,
                    };
                    let policy = private_policy(url, &assignments)?;
                    Ok(PolicySource::Private(policy.with_access(access)))
                } else {
                    build_policy(url, &assignments).map(PolicySource::Backend)
                }
            }
            (None, None, true) => dev_policy(&assignments).map(PolicySource::Dev),
            (None, None, false) => {
                let remedy = "specify --policies DIR, --backend URL or --dev";
                Err(ConfigError::new(
                    POLICIES,
                    "no policy is configured",
                    remedy,
                ))
            }
            (Some(_), Some(_), _) => conflict(BACKEND, POLICIES),
            (Some(_), None, true) => conflict(DEV, POLICIES),
            (None, Some(_), true) => conflict(DEV, BACKEND),
        }
    }
}

fn private_policy(url: BackendUrl, assignments: &[&str]) -> Result<InlinePolicy, ConfigError> {
    let policy = build_policy(url, assignments)?;
    if policy.is_in_memory() {
        let problem = "a private sidecar cannot use the memory backend, because no other \
                       process would see its locks";
        return Err(ConfigError::new(
            BACKEND,
            problem,
            "use the URL of a server",
        ));
    }
    Ok(policy)
}

fn dev_policy(assignments: &[&str]) -> Result<InlinePolicy, ConfigError> {
    let policy = build_policy(parse_url("memory", &|_| None)?, assignments)?;
    // Anybody may be able to reach this sidecar, so it must give no access to a real backend.
    if !policy.is_in_memory() {
        let problem = "--dev keeps its locks in memory";
        return Err(ConfigError::new(SET, problem, "do not set backend"));
    }
    Ok(policy)
}

fn parse_url(url: &str, variable: ReadVariable<'_>) -> Result<BackendUrl, ConfigError> {
    BackendUrl::parse(invisible::trim(url), variable)
        .map_err(|error| ConfigError::new(BACKEND, error.problem, error.remedy))
}

/// Builds the document that a policy file would contain, and validates it like one.
fn build_policy(url: BackendUrl, assignments: &[&str]) -> Result<InlinePolicy, ConfigError> {
    let kind = url.kind;
    let mut document = json!({
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": {"name": DEFAULT_POLICY_NAME},
        "spec": {"backend": {kind.as_str(): url.spec}},
    });
    if kind == BackendKind::Redlock {
        document["spec"]["acquire"] = json!({"order": "Any"});
    }

    for (field, value) in &url.fields {
        set_field(
            &mut document,
            &format!("backend.{kind}.{field}"),
            value,
            BACKEND,
        )?;
    }
    for assignment in assignments {
        let (field, value) = assignment.split_once('=').unwrap_or_default();
        let [field, value] = [field, value].map(invisible::trim);
        set_field(&mut document, field, value, SET)?;
        // An empty prefix or name would select the locks of every other careless user.
        if value.is_empty() {
            let problem = format!("the value of {field} is empty");
            return Err(ConfigError::new(
                SET,
                problem,
                "check for an unset variable",
            ));
        }
    }

    // A default must not contradict a field `tls` that `--set` has added.
    if url.is_tls_disabled_by_variable
        && let Some(spec) = document.pointer_mut("/spec/backend/postgres")
    {
        prefer_tls_field(spec);
    }

    let refusal = |setting, error: &dyn std::error::Error| {
        ConfigError::new(
            setting,
            error.to_string(),
            "see docs/policy.md for the fields",
        )
    };
    let policy = pawl_crds::validate(&document).map_err(|violations| {
        // The user has written a URL, and may not know of policies.
        if let Some(violation) = violations
            .iter()
            .find(|it| it.path == format!("spec.backend.{kind}.url"))
        {
            let problem = format!("the URL {}", violation.message);
            return ConfigError::new(BACKEND, problem, SEE_URLS);
        }

        let mut paths = violations.iter().map(|violation| &violation.path);
        let is_about_url = paths.all(|path| path.starts_with("spec.backend"));
        let setting = if is_about_url { BACKEND } else { SET };
        refusal(setting, &PolicyParseError::Invalid(violations))
    })?;
    let policy = InlinePolicy::try_new(policy, url.login).map_err(|error| refusal(SET, &error))?;
    Ok(policy
        .with_tls_files(url.tls_files)
        .with_password_in_url(url.has_password))
}

/// Sets a field of the document. Its path is relative to `spec`, unless it starts with `spec` or
/// `metadata`.
fn set_field(
    document: &mut Value,
    field: &str,
    value: &str,
    setting: SettingName,
) -> Result<(), ConfigError> {
    // The validator quotes unknown fields, so keep anything that may be a password away from it.
    let is_name = |name: &str| {
        !name.is_empty()
            && name
                .chars()
                .all(|char| char.is_ascii_alphanumeric() || matches!(char, '-' | '_'))
    };
    if field.len() > MAX_FIELD_LENGTH || !field.split('.').all(is_name) {
        let remedy = "use FIELD=VALUE, such as lease.ttl=30s";
        return Err(ConfigError::new(setting, "invalid field name", remedy));
    }

    let is_absolute = field.starts_with("spec.") || field.starts_with("metadata.");
    let prefix = if is_absolute { "" } else { "spec." };
    pawl_crds::set_field(document, &format!("{prefix}{field}"), value);
    Ok(())
}

#[cfg(test)]
mod tests;
