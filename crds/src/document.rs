//! Parses policy files. A file contains a single YAML or JSON document without duplicate keys.

use serde::Serialize;
use serde_json::{Map, Value};
use serde_saphyr::{ExternalMessageSource, budget::BudgetBreach, granit_parser::ErrorKind};

pub use self::manifest::parse_manifest;
use self::position::DocumentOffset;
use crate::LockPolicy;
use crate::{Violation, names::WITHDRAWAL_KIND, structure, validate::validate};

mod manifest;
mod position;

/// The maximum size of a policy document, in bytes.
pub const MAX_DOCUMENT_BYTES: usize = 64 * 1024;

/// The maximum size of a document's strings after its aliases have been expanded, in bytes.
const MAX_EXPANDED_BYTES: usize = 4 * MAX_DOCUMENT_BYTES;

/// The maximum nesting depth of lists and objects.
const MAX_DEPTH: usize = 64;

/// The maximum number of violations that a message lists.
const MAX_LISTED_VIOLATIONS: usize = 32;

/// Why a document could not be parsed as a policy. The messages name fields and positions, but do
/// not quote values.
#[derive(Debug, thiserror::Error)]
pub enum PolicyParseError {
    /// The input is longer than [`MAX_DOCUMENT_BYTES`].
    #[error("the document is longer than {MAX_DOCUMENT_BYTES} bytes")]
    TooLong,
    /// Aliases expand the input to far more than [`MAX_DOCUMENT_BYTES`].
    #[error("the document's aliases expand to too much data")]
    TooManyAliases,
    /// Lists and objects are nested more than 64 levels deep.
    #[error("the document is nested too deeply")]
    TooDeep,
    /// The input contains only whitespace and comments.
    #[error("the document is empty")]
    Empty,
    /// The input contains more than one YAML document.
    #[error("found more than one document; put each policy in its own file")]
    MultipleDocuments,
    /// The input is not valid YAML or JSON, or has a duplicate key.
    #[error("failed to parse the document: {0}")]
    Syntax(String),
    /// A manifest has a string at this position that kubectl would not read as one.
    #[error("kubectl reads the text at {0} as a boolean or a number; put it in quotes")]
    Unquoted(String),
    /// The document is well-formed, but is not a valid policy. Contains at least one violation.
    #[error("invalid policy: {}", join_violations(.0))]
    Invalid(Vec<Violation>),
}

impl PolicyParseError {
    /// Returns the value of the `reason` metric label for this error.
    pub const fn category(&self) -> &'static str {
        match self {
            Self::TooLong | Self::TooManyAliases => "too_long",
            Self::TooDeep => "too_deep",
            Self::Empty => "empty",
            Self::MultipleDocuments => "several",
            Self::Syntax(_) | Self::Unquoted(_) => "syntax",
            Self::Invalid(_) => "refused",
        }
    }

    fn from_yaml(error: serde_saphyr::Error, offset: DocumentOffset) -> Self {
        use serde_saphyr::Error;

        match error {
            Error::AliasError { error, .. } => Self::from_yaml(*error, offset),
            Error::Budget {
                breach: BudgetBreach::Depth { .. },
                ..
            } => Self::TooDeep,
            Error::ExternalMessage { source, .. } if is_recursion_limit(&source) => Self::TooDeep,
            // Without aliases, a document within the size limit reaches no other limit.
            Error::Budget { .. } => Self::TooManyAliases,
            // The library's messages for these two would quote the value.
            Error::UnsupportedTag { location, .. } => Self::Syntax(format!(
                "the tag at {} is not supported; put text that starts with `!` in quotes",
                offset.describe_location(location)
            )),
            Error::NonFiniteFloat { location, .. } => Self::Syntax(format!(
                "the number at {} is not finite; put it in quotes if it is text",
                offset.describe_location(location)
            )),
            error => {
                let formatter = serde_saphyr::UserMessageFormatter.with_localizer(&offset);
                Self::Syntax(error.render_with_formatter(&formatter))
            }
        }
    }
}

/// Returns whether the parser met too many open brackets while it was looking ahead.
fn is_recursion_limit(source: &ExternalMessageSource) -> bool {
    let ExternalMessageSource::Parser(error) = source else {
        return false;
    };
    matches!(error.kind(), ErrorKind::RecursionLimitExceeded)
}

fn join_violations(violations: &[Violation]) -> String {
    let listed = violations.iter().take(MAX_LISTED_VIOLATIONS);
    let mut parts: Vec<_> = listed.map(Violation::to_string).collect();
    if violations.len() > parts.len() {
        parts.push(format!("and {} more", violations.len() - parts.len()));
    }
    parts.join("; ")
}

/// Parses a policy and checks it with [`validate`].
///
/// The amount of work is bounded for any input.
///
/// # Errors
/// Returns a [`PolicyParseError`] if the input is malformed or is not a valid policy.
pub fn parse(text: &str) -> Result<LockPolicy, PolicyParseError> {
    validate(&parse_document(text)?).map_err(PolicyParseError::Invalid)
}

/// Returns the `metadata.name` of a well-formed document, even if [`parse`] rejects it as a policy.
pub fn parse_name(text: &str) -> Option<String> {
    let document = parse_document(text).ok()?;
    document["metadata"]["name"].as_str().map(str::to_owned)
}

/// Returns whether a document is the operator's withdrawal of a policy, which [`parse`] rejects.
pub fn is_withdrawal(text: &str) -> bool {
    parse_document(text).is_ok_and(|document| document["kind"] == WITHDRAWAL_KIND)
}

/// Sets the field at a dotted `path` of a document, such as `spec.lease.ttl`, from text that was
/// given on a command line.
///
/// The schema decides how the text is read: literally for a string, so that it needs no quotes, and
/// as YAML for a number, a list or an object. This never fails. If the field is unknown or the text
/// does not fit, [`validate`] reports that as it does for a file.
pub fn set_field(document: &mut Value, path: &str, text: &str) {
    let field = path.split('.').fold(document, |parent, name| {
        if !parent.is_object() {
            *parent = Map::new().into();
        }
        &mut parent[name]
    });

    let parsed = structure::is_non_string_field(path).then(|| parse_document(text).ok());
    *field = parsed.flatten().unwrap_or_else(|| text.into());
}

/// Serializes a Kubernetes object as YAML, without folding long lines.
///
/// # Panics
/// If `object` has no representation as JSON.
pub fn to_yaml(object: &impl Serialize) -> String {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(object, options).expect("JSON is also YAML")
}

/// Parses YAML, of which JSON is a subset, without validating it as a policy.
fn parse_document(text: &str) -> Result<Value, PolicyParseError> {
    parse_document_at(text, DocumentOffset::default())
}

fn parse_document_at(text: &str, offset: DocumentOffset) -> Result<Value, PolicyParseError> {
    if text.len() > MAX_DOCUMENT_BYTES {
        return Err(PolicyParseError::TooLong);
    }

    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_depth: MAX_DEPTH,
            max_documents: MAX_DOCUMENT_BYTES,
            max_nodes: 2 * MAX_DOCUMENT_BYTES,
            max_total_scalar_bytes: MAX_EXPANDED_BYTES,
            max_recorded_anchor_events: MAX_DOCUMENT_BYTES,
            max_recorded_anchor_bytes: MAX_EXPANDED_BYTES,
        },
        // A snippet would quote the document, which may have a password by mistake.
        with_snippet: false,
        // Otherwise a long run of comments would exceed a limit.
        emit_comments: false,
        reject_unsupported_tags: true,
        // Names such as `no`, `007` and `1_000` need no quotes.
        strict_booleans: true,
        leading_zero_numbers_as_strings: true,
        underscored_numbers_as_strings: true,
    };

    // This skips empty documents, such as that after a final `---`.
    let mut documents: Vec<Value> = serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|error| PolicyParseError::from_yaml(error, offset))?;
    match documents.pop() {
        None => Err(PolicyParseError::Empty),
        Some(document) if documents.is_empty() => Ok(document),
        Some(_) => Err(PolicyParseError::MultipleDocuments),
    }
}

#[cfg(test)]
mod tests;
