//! Finds the policies in a stream of YAML documents, such as the output of `helm template`.
//!
//! Other documents only have to be well-formed. The limits and the strict rules of a policy do not
//! apply to them, so this reads the parser's events, and builds no values.

use pawl_crds::{
    LockPolicy, PolicyParseError,
    names::{API_VERSION, KIND},
};
use serde_saphyr::granit_parser::{self, Event, Marker, Parser, ScanError, Span};

/// A document, or an item of a `List`.
pub(super) struct Document {
    start: Marker,
    end: Marker,
    /// Whether it looks like a policy. A typo in `kind` or `apiVersion` must not get one skipped.
    pub(super) is_policy: bool,
}

impl Document {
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
        let text = " ".repeat(self.start.col()) + text.unwrap_or_default();

        pawl_crds::parse(&text).map_err(|error| {
            // With the lines before it, the message has the line numbers of the file.
            let in_place = "\n".repeat(self.start.line().saturating_sub(1)) + &text;
            match pawl_crds::parse(&in_place) {
                Err(syntax @ PolicyParseError::Syntax(_)) => syntax,
                _ => error,
            }
        })
    }
}

/// Returns the documents that are not empty, with the items of a `List` in its place.
pub(super) fn split(stream: &str) -> Result<Vec<Document>, PolicyParseError> {
    let options = granit_parser::options! { emit_comments: false };
    let mut reader = EventReader(Parser::new_from_str_with_options(stream, options));
    reader
        .read_stream()
        .map_err(|error| PolicyParseError::Syntax(error.to_string()))
}

fn group(api_version: &str) -> Option<&str> {
    api_version.split('/').next()
}

struct EventReader<I>(I);

impl<'a, I: Iterator<Item = Result<(Event<'a>, Span), ScanError>>> EventReader<I> {
    fn read_stream(&mut self) -> Result<Vec<Document>, ScanError> {
        let mut documents = Vec::new();
        while let Some((event, _)) = self.0.next().transpose()? {
            if matches!(event, Event::DocumentStart(..))
                && let Some(root) = self.next_child()?
            {
                documents.extend(self.read_node(root)?);
            }
        }
        Ok(documents)
    }

    /// Reads the node that starts with this event. The parser limits the depth of the recursion.
    fn read_node(&mut self, (event, span): (Event<'a>, Span)) -> Result<Vec<Document>, ScanError> {
        match event {
            Event::MappingStart(..) => self.read_object(span.start),
            Event::SequenceStart(..) => {
                let mut items = Vec::new();
                while let Some(item) = self.next_child()? {
                    items.extend(self.read_node(item)?);
                }
                Ok(items)
            }
            Event::Scalar(text, ..) if matches!(&*text, "" | "~" | "null") => Ok(Vec::new()),
            _ => Ok(vec![Document {
                start: span.start,
                end: span.end,
                is_policy: false,
            }]),
        }
    }

    fn read_object(&mut self, start: Marker) -> Result<Vec<Document>, ScanError> {
        let mut kinds = Vec::new();
        let (mut has_own_group, mut has_spec) = (false, false);
        let mut items = None;

        let end = loop {
            let key = match self.0.next().transpose()? {
                Some((Event::MappingEnd, span)) => break span.end,
                Some(key) => self.read_text(key)?,
                None => break start,
            };
            let Some(value) = self.next_child()? else {
                break start;
            };

            match key.as_str() {
                "kind" => kinds.push(self.read_text(value)?),
                "apiVersion" => {
                    has_own_group |= group(&self.read_text(value)?) == group(API_VERSION);
                }
                "items" => items = Some(self.read_node(value)?),
                other => {
                    has_spec |= other == "spec";
                    self.read_node(value)?;
                }
            }
        };

        // Two kinds mean that a `---` is missing, and either of them can be a policy's.
        let has_own_kind = kinds.iter().any(|kind| kind.eq_ignore_ascii_case(KIND));
        let is_policy = has_own_kind || has_own_group || (kinds.is_empty() && has_spec);

        // Whatever has `items` counts as a list, so that a typo in its kind hides no policy.
        Ok(items.filter(|_| !has_own_kind).unwrap_or_else(|| {
            vec![Document {
                start,
                end,
                is_policy,
            }]
        }))
    }

    /// Reads a node, and returns its text if it is a scalar.
    fn read_text(&mut self, node: (Event<'a>, Span)) -> Result<String, ScanError> {
        match node {
            (Event::Scalar(text, ..), _) => Ok(text.into_owned()),
            other => self.read_node(other).map(|_| String::new()),
        }
    }

    /// Returns the first event of the next node, or `None` at the end of the enclosing one.
    fn next_child(&mut self) -> Result<Option<(Event<'a>, Span)>, ScanError> {
        let next = self.0.next().transpose()?;
        Ok(next.filter(|(event, _)| !matches!(event, Event::SequenceEnd | Event::MappingEnd)))
    }
}
