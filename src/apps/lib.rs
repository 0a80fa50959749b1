//! Runs the app inside the cluster (see `docs/internals/adr/0038-apps.md`). The app is JavaScript
//! code that a vendor writes on top of Ringfort and supplies to its customers.
//!
//! A [`package`] holds the app's [`manifest`] and code. [`deploy`] creates the app's resources,
//! such as buckets, and activates the app. Each node's [`host`] runs the code in child processes,
//! the "engine processes".

use ringfort_engine::wire::{Content, ThrownError};
use ringfort_runtime::error::NodeError;

mod blame;
pub mod call;
pub mod content_coding;
mod dependencies;
pub mod deploy;
pub mod devices;
pub mod failure;
pub mod host;
mod jobs;
pub mod log;
pub mod manifest;
mod messages;
mod object_stats;
pub mod objects;
mod outages;
pub mod package;
pub mod pages;
pub mod secrets;
// Response bodies that the node sends for the app: live streams and stored files.
pub mod served;
pub mod servers;
pub mod setup;
// Preserves an admin's changes to resource settings when a package is applied.
mod site_values;
mod source;
pub mod status;
pub mod store;
pub mod testing;
mod version;
pub mod view;
pub mod web;
pub mod workers;

/// Builds the error that rejects a package or request. Its message states that nothing was changed.
fn rejection_error(reason: impl std::fmt::Display) -> NodeError {
    NodeError::Unprocessable(format!("{reason}; nothing was changed"))
}

/// Fuzzing entry point for the input that the app's code controls. Parses `text` as a stack trace,
/// as an error message and as HTTP headers.
pub fn fuzz_engine_output(text: &str) {
    let (first_line, rest) = text.split_once('\n').unwrap_or((text, ""));
    let source_map = first_line.starts_with('{').then(|| first_line.into());
    if let Ok(source) = source::Source::new("app.js", text.into(), source_map) {
        let thrown = ThrownError {
            class: first_line.into(),
            message: rest.into(),
            ..ThrownError::default()
        };
        let _ignored_results = (
            source.map_stack_traces(text),
            source.redacted_frames(text),
            source.redacted_error(&thrown),
        );
    }

    let content = || Content {
        headers: rest,
        body: &[],
    };
    let _ignored_results = (
        messages::request_from_engine("GET", first_line, content()),
        messages::response_from_engine(200, content()),
    );
}
