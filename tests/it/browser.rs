//! The console in a real browser: every page and every action, in both themes, on a phone and at a desk. Needs Chromium,
//! chromedriver and axe-core, which `tests/browser-tools` installs; without them these tests fail and say so.

mod actions;
mod app;
mod cluster;
mod cors;
mod documents;
mod driver;
mod fields;
mod files;
mod first;
mod house;
mod inspect;
mod pages;
mod people;
mod queues;
mod register;
mod rescue;
mod setup;
mod sight;
mod sign_on;
mod sinks;
mod watch;

pub use driver::artefacts;
