//! Ringfort is a replicated key-value store for devices, in one static binary.
//!
//! Start with ARCHITECTURE.md. Each layer is a crate in a subdirectory of `src`. This crate
//! combines those crates into the program. It also re-exports them for the integration tests, the
//! benchmarks and the fuzzers.

pub mod daemon;
#[doc(hidden)]
pub mod fuzz;

pub use ringfort_admin as admin;
pub use ringfort_api as api;
pub use ringfort_apps as apps;
pub use ringfort_backup as backup;
pub use ringfort_base as base;
pub use ringfort_cli as cli;
pub use ringfort_cluster as cluster;
pub use ringfort_config as config;
pub use ringfort_console as console;
pub use ringfort_control as control;
pub use ringfort_diagnostics as diagnostics;
pub use ringfort_features as features;
pub use ringfort_http as http;
pub use ringfort_kv as kv;
pub use ringfort_net as net;
pub use ringfort_node as node;
pub use ringfort_observe as observe;
pub use ringfort_proto as proto;
pub use ringfort_runtime as runtime;
pub use ringfort_store as store;
pub use ringfort_transfer as transfer;
