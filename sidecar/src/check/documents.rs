//! Finds the policies in a stream of YAML documents, such as the output of `helm template`.
//!
//! Other documents only have to be well-formed. The limits and the strict rules of a policy do not
//! apply to them, so this reads the parser's events, and keeps nothing of them but their number.

use pawl_crds::{
    LockPolicy, PolicyParseError,
    names::{API_VERSION, KIND},
};
use serde_saphyr::granit_parser::{self, Event, Marker, Parser, ScanError, Span};

/// A document, or an item of a `List`, that looks like a policy. A typo in `kind` or `apiVersion`
/// must not get one skipped.
pub(super) struct PolicyDocument {
    start: Marker,
    end: Marker,
}

impl PolicyDocument {
    /// Returns where the document starts, as `LINE`, or as `LINE:COLUMN` if it is indented.
    pub(super) fn position(&self) -> String {
        match (self.start.line(), self.start.col()) {
            (line, 0) => line.to_string(),
            (line, column) => format!("{line}:{}", column + 1),
        }
    }

    /// Parses the document as a policy. `stream` is the text that it was found in.
    pub(super) fn parse(&self, stream: &str) -> Result<LockPolicy, PolicyParseError> {
        let offsets = self.start.byte_offset().zip(self.end.byte_offset());
        let text = offsets.and_then(|(start, end)| stream.get(start..end));
        let (line, column) = (self.start.line(), self.start.col() + 1);
        pawl_crds::parse_manifest(text.unwrap_or_default(), line, column)
    }
}

/// The documents of a stream that are not empty, with the items of a `List` in its place.
#[derive(Default)]
pub(super) struct Documents {
    pub(super) policies: Vec<PolicyDocument>,
    pub(super) other_count: usize,
}

/// Splits a stream into its documents. Of those beyond `max_policies`, it keeps only the first.
pub(super) fn split(stream: &str, max_policies: usize) -> Result<Documents, PolicyParseError> {
    let options = granit_parser::options! { emit_comments: false };
    let mut reader = EventReader {
        events: Parser::new_from_str_with_options(stream, options),
        max_policies,
        found: Documents::default(),
    };

    match reader.read_stream() {
        Ok(()) => Ok(reader.found),
        Err(error) => Err(PolicyParseError::Syntax(error.to_string())),
    }
}

fn group(api_version: &str) -> Option<&str> {
    api_version.split('/').next()
}

struct EventReader<I> {
    events: I,
    max_policies: usize,
    found: Documents,
}

impl<'a, I: Iterator<Item = Result<(Event<'a>, Span), ScanError>>> EventReader<I> {
    fn read_stream(&mut self) -> Result<(), ScanError> {
        while let Some((event, _)) = self.events.next().transpose()? {
            if matches!(event, Event::DocumentStart(..))
                && let Some(root) = self.next_child()?
            {
                self.read_documents(root)?;
            }
        }
        Ok(())
    }

    /// Reads the node that starts with this event as a document, or as a sequence of them. The
    /// parser limits the depth of the recursion.
    fn read_documents(&mut self, (event, span): (Event<'a>, Span)) -> Result<(), ScanError> {
        match event {
            Event::MappingStart(..) => self.read_object(span.start)?,
            Event::SequenceStart(..) => {
                while let Some(item) = self.next_child()? {
                    self.read_documents(item)?;
                }
            }
            Event::Scalar(text, ..) if matches!(&*text, "" | "~" | "null") => {}
            _ => self.found.other_count += 1,
        }
        Ok(())
    }

    fn read_object(&mut self, start: Marker) -> Result<(), ScanError> {
        let (policies_before, others_before) = (self.found.policies.len(), self.found.other_count);
        let (mut has_kind, mut has_own_kind, mut has_own_group) = (false, false, false);
        let (mut has_spec, mut has_items) = (false, false);

        let end = loop {
            let key = match self.events.next().transpose()? {
                Some((Event::MappingEnd, span)) => break span.end,
                Some((key, _)) => self.read_text(key)?,
                None => break start,
            };
            let Some((value, span)) = self.next_child()? else {
                break start;
            };

            match key.as_str() {
                // Two kinds mean that a `---` is missing, and either of them can be a policy's.
                "kind" => {
                    has_kind = true;
                    has_own_kind |= self.read_text(value)?.eq_ignore_ascii_case(KIND);
                }
                "apiVersion" => {
                    has_own_group |= group(&self.read_text(value)?) == group(API_VERSION);
                }
                "items" => {
                    has_items = true;
                    self.read_documents((value, span))?;
                }
                other => {
                    has_spec |= other == "spec";
                    self.skip_node(&value)?;
                }
            }
        };

        // Whatever has `items` counts as a list, so that a typo in its kind hides no policy.
        if has_items && !has_own_kind {
            return Ok(());
        }
        self.found.policies.truncate(policies_before);
        self.found.other_count = others_before;

        let is_policy = has_own_kind || has_own_group || (has_spec && !has_kind);
        if !is_policy {
            self.found.other_count += 1;
        } else if policies_before <= self.max_policies {
            self.found.policies.push(PolicyDocument { start, end });
        }
        Ok(())
    }

    /// Reads a node, and returns its text if it is a scalar.
    fn read_text(&mut self, first: Event<'a>) -> Result<String, ScanError> {
        match first {
            Event::Scalar(text, ..) => Ok(text.into_owned()),
            other => self.skip_node(&other).map(|()| String::new()),
        }
    }

    fn skip_node(&mut self, first: &Event<'a>) -> Result<(), ScanError> {
        if matches!(first, Event::MappingStart(..) | Event::SequenceStart(..)) {
            while let Some((child, _)) = self.next_child()? {
                self.skip_node(&child)?;
            }
        }
        Ok(())
    }

    /// Returns the first event of the next node, or `None` at the end of the enclosing one.
    fn next_child(&mut self) -> Result<Option<(Event<'a>, Span)>, ScanError> {
        let next = self.events.next().transpose()?;
        Ok(next.filter(|(event, _)| !matches!(event, Event::SequenceEnd | Event::MappingEnd)))
    }
}
