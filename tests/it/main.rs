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

mod alone;
mod audit;
mod backup;
mod bad_input;
mod bad_peers;
mod bodies;
mod browser;
mod buckets;
mod bundle;
mod cache;
mod causes;
mod clients;
mod cluster;
mod cluster_births;
mod cluster_control;
mod cluster_faces;
mod cluster_faults;
mod cluster_limits;
mod cluster_lists;
mod cluster_losses;
mod cluster_moves;
mod cluster_recovery;
mod commands;
mod console;
mod console_cluster;
mod console_data;
mod converge;
mod corpus;
mod cost;
mod crash;
mod crashes;
mod damage;
mod device_nodes;
mod documents;
mod events;
mod failures;
mod fleets;
mod full_disk;
mod groups;
mod handoff;
mod idempotency;
mod indexes;
mod inside;
mod instructions;
mod joins_unused;
mod libraries;
mod links;
mod lists;
mod load;
mod logs;
mod machines;
mod manual;
mod maps;
mod million;
mod monitoring;
mod openapi;
mod presence;
mod problems;
mod random;
mod reach;
mod refused;
mod register;
mod report;
mod rescue;
mod revocation;
mod root;
mod routes;
mod secrets;
mod settings;
mod sign_in;
mod sinks;
mod site;
mod sources;
mod strong;
mod styles;
mod supervised;
mod support;
mod surface;
mod syncs;
mod system;
mod tasks;
mod tidy;
mod timeline;
mod tls;
mod tls_files;
mod told;
mod transfer;
mod update;
mod values;
mod watch;
mod ways_out;
mod wire;
