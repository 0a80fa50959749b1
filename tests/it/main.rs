//! The one integration binary: the product as its users meet it, mostly as real processes.
#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stderr,
    clippy::cast_possible_truncation,
    clippy::disallowed_methods,
    reason = "tests fail by panicking"
)]

mod alarm_gossip;
mod apps;
mod audit;
mod authority;
mod backup;
mod bad_input;
mod bad_peers;
mod black_box_cost;
mod body_panics;
mod browser;
mod buckets;
mod bundle;
mod cache;
mod cgroups;
mod clients;
mod cluster;
mod cluster_control;
mod cluster_faults;
mod cluster_limits;
mod cluster_lists;
mod cluster_losses;
mod cluster_moves;
mod cluster_recovery;
mod cluster_starts;
mod cluster_status;
mod commands;
mod compatibility;
mod console;
mod console_cluster;
mod console_data;
mod console_forms;
mod converge;
mod corpus;
mod crashes;
mod damage;
mod device_nodes;
mod documents;
mod events;
mod failure_causes;
mod failures;
mod files;
mod fleets;
mod full_disk;
mod handoff;
mod idempotency;
mod indexes;
mod instructions;
mod introspection;
mod joins_unused;
mod kill_recovery;
mod libraries;
mod limited_tokens;
mod links;
mod lists;
mod load;
mod log_styles;
mod logs;
mod machines;
mod mail_and_upload;
mod manual;
mod maps;
mod million;
mod monitoring;
mod odd_answers;
mod openapi;
mod outcomes;
mod presence;
mod problems;
mod proxy;
mod queues;
mod random;
mod refused_starts;
mod register;
mod report;
mod rescue;
mod revocation;
mod root_safety;
mod routes;
mod secrets;
mod settings;
mod sign_in;
mod sinks;
mod site;
mod sources;
mod static_binary;
mod strong;
mod supervised;
mod support;
mod syncs;
mod syslog;
mod system;
mod tasks;
mod tidy;
mod timeline;
mod tls;
mod tls_files;
mod transfer;
mod update;
mod values;
mod watch;
mod wire;
