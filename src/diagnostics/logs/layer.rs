//! Converts `tracing` events into log records, and redacts fields whose names suggest a secret.

use std::collections::BTreeMap;
use std::fmt;

use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber, span};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use crate::logs::Logs;
use ringfort_base::id::NodeId;
use ringfort_base::limits::LOG_FIELD_BYTES_MAX;
use ringfort_base::module_name;
use ringfort_observe::flood::FloodVerdict;
use ringfort_observe::logline::{LogRecord, text};
use ringfort_proto::diagnostics::search::Level;
use ringfort_proto::diagnostics::stamp::Stamp;

/// The values of fields with these names are redacted, whatever they contain.
const SECRET_FIELDS: [&str; 14] = [
    "authorization",
    "body",
    "code",
    "context",
    "cookie",
    "invite",
    "key",
    "link",
    "passwd",
    "password",
    "secret",
    "session",
    "token",
    "value",
];

/// The field that holds the setup code. The operator needs this code to create the first user, so
/// it is shown on standard error. In the log file it is redacted, like all `SECRET_FIELDS`.
const SETUP_CODE_FIELD: &str = "code";

const REDACTED: &str = "(not written)";

pub struct Layer {
    logs: Logs,
}

impl Layer {
    pub fn new(logs: Logs) -> Self {
        Self { logs }
    }
}

/// A span's name and initial fields, formatted as text.
struct SpanText(String);

impl<S: Subscriber + for<'a> LookupSpan<'a>> tracing_subscriber::Layer<S> for Layer {
    fn on_new_span(
        &self,
        attributes: &span::Attributes<'_>,
        id: &span::Id,
        context: Context<'_, S>,
    ) {
        let Some(span) = context.span(id) else { return };

        let mut visitor = FieldVisitor::default();
        attributes.record(&mut visitor);
        let fields = visitor
            .fields
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect::<Vec<_>>()
            .join(" ");

        let mut span_text = if fields.is_empty() {
            span.name().to_owned()
        } else {
            format!("{}{{{fields}}}", span.name())
        };
        text::truncate(&mut span_text, LOG_FIELD_BYTES_MAX);
        span.extensions_mut().insert(SpanText(span_text));
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let metadata = event.metadata();
        match self.logs.check_rate_limit(metadata) {
            FloodVerdict::Dropped => return,
            FloodVerdict::Allowed { dropped_count: 0 } => {}
            FloodVerdict::Allowed { dropped_count } => {
                self.logs.report_dropped(metadata.name(), dropped_count)
            }
        }

        let mut visitor = FieldVisitor::default();
        event.record(&mut visitor);

        let scope = context
            .event_scope(event)
            .into_iter()
            .flat_map(tracing_subscriber::registry::Scope::from_root);
        let spans = scope.map(|span| {
            let span_text = span
                .extensions()
                .get::<SpanText>()
                .map(|span_text| span_text.0.clone());
            span_text.unwrap_or_else(|| span.name().to_owned())
        });
        let spans: Vec<String> = spans.collect();

        let target = module_name::to_public_names(metadata.target());
        let mut stderr_line = format!("{}: ", text::escape_single_line(&target));
        for span in &spans {
            stderr_line.push_str(&format!("{}: ", text::escape_single_line(span)));
        }
        stderr_line.push_str(&text::escape_multiline(&visitor.message));
        stderr_line.push_str(&visitor.stderr_fields);

        let record = LogRecord {
            stamp: Stamp(0),
            node: NodeId(0),
            sequence_number: 0,
            level: convert_level(*metadata.level()),
            target,
            message: visitor.message,
            fields: visitor.fields,
            spans,
        };
        self.logs.emit(text::sanitize_record(record), &stderr_line);
    }
}

fn convert_level(level: tracing::Level) -> Level {
    match level {
        tracing::Level::ERROR => Level::Error,
        tracing::Level::WARN => Level::Warn,
        tracing::Level::INFO => Level::Info,
        tracing::Level::DEBUG => Level::Debug,
        tracing::Level::TRACE => Level::Trace,
    }
}

#[derive(Default)]
struct FieldVisitor {
    message: String,
    fields: BTreeMap<String, String>,
    /// The fields as text for standard error, in the order in which they were recorded.
    stderr_fields: String,
}

impl FieldVisitor {
    /// Adds a field. `value` is stored in the log record, and `stderr_value` is shown on standard
    /// error.
    fn add_field(&mut self, field: &Field, value: String, stderr_value: &str) {
        let name = field.name();
        if name == "message" {
            self.message = value;
            return;
        }

        let is_secret = SECRET_FIELDS.contains(&name);
        let is_setup_code = name == SETUP_CODE_FIELD;
        let stderr_value = if is_secret && !is_setup_code {
            REDACTED.to_owned()
        } else {
            text::escape_multiline(stderr_value)
        };

        self.stderr_fields
            .push_str(&format!(" {name}={stderr_value}"));
        self.fields.insert(
            name.to_owned(),
            if is_secret {
                REDACTED.to_owned()
            } else {
                value
            },
        );
    }
}

impl Visit for FieldVisitor {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add_field(field, value.to_owned(), &format!("{value:?}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let value = format!("{value:?}");
        self.add_field(field, value.clone(), &value);
    }
}
