//! Ringfort is a replicated key-value store for devices, in one static binary.
//!
//! Start with ARCHITECTURE.md. The modules form layers, called *floors*. A floor imports only from the floors below it,
//! and `tests/it/tidy.rs` checks that.

mod allocator;
pub mod api;
pub mod app;
pub mod base;
pub mod cli;
pub mod config;
pub mod console;
pub mod control;
#[doc(hidden)]
pub mod fuzz;
pub mod http;
pub mod net;
pub mod node;
pub mod proto;
pub mod store;
