//! The one integration binary: the product as its users meet it, mostly as real processes.
//!
//! Each folder covers one subject. Test modules never import each other; what they share is in
//! `support`. Two module names select tests: those in a module `root` need root, and those in a
//! module `long` are left out of the check and run through a profile of `.config/nextest.toml`.
#![expect(
    clippy::cast_possible_truncation,
    clippy::disallowed_methods,
    reason = "tests use the real clock, and small numbers"
)]

mod support;

/// Who may do what: tokens, sessions, TLS and the audit.
mod access {
    mod audit;
    mod authority;
    mod limited_tokens;
    mod revocation;
    mod root;
    mod routes;
    mod secrets;
    mod sign_in;
    mod tls;
    mod tls_files;
}

/// The vendor's app: handlers, objects, jobs and deployments.
mod apps {
    mod defaults;
    mod durability;
    mod fairness;
    mod faults;
    mod full_groups;
    mod handlers;
    mod jobs;
    mod objects;
    mod packages;
    mod pages;
    mod queues;
    mod secrets;
    mod served;
    mod site_values;
    mod test_command;
    mod tries;
    mod untrusted_upload;
    mod upgrades;
}

/// Backups and restores.
mod backup {
    mod by_default;
    mod chain_failures;
    mod copy;
    mod encrypted;
    mod in_place;
    mod merged;
    mod restore;
    mod round_trip;
    mod s3;
    mod schedule;
    mod stages;
    mod to_time;
}

/// The console in Chromium. These tests fail without the tools that `tests/browser-tools` installs.
mod browser {
    mod actions;
    mod app;
    mod app_pages;
    mod chat;
    mod cluster;
    mod cors;
    mod documents;
    mod fields;
    mod files;
    mod first;
    mod forms;
    mod https_proxy;
    mod hub;
    mod live;
    mod pages;
    mod people;
    mod queues;
    mod register;
    mod rescue;
    mod restore;
    mod setup;
    mod sight;
    mod sign_on;
    mod sinks;
    mod watch;
}

/// The cache of computed results.
mod cache {
    mod results;
}

/// The command line.
mod cli {
    mod commands;
    mod concurrent;
    mod load;
    mod unexpected_responses;
    mod verbs;
}

/// Third-party HTTP and TLS clients, and our client libraries.
mod clients {
    mod foreign;
    mod libraries;
    mod small_tls;
    mod third_party;
}

/// Membership, replication and repair.
mod cluster {
    mod addresses;
    mod aged;
    mod availability;
    mod bad_peers;
    mod balancer;
    mod control;
    mod control_files;
    mod converge;
    mod damaged_disks;
    mod data_loss;
    mod device_nodes;
    mod fan_out;
    mod handoff;
    mod joins_unused;
    mod limits;
    mod lists;
    mod one_address;
    mod one_way_split;
    mod reachability;
    mod recovery;
    mod settings;
    mod starts;
    mod status;
}

/// The console over plain HTTP, without a browser.
mod console {
    mod cluster;
    mod data;
    mod form_contract;
    mod forms;
    mod logs;
    mod manual;
    mod pages;
    mod scopes;
    mod tables;
    mod unchanged;
    mod verdict;
}

/// How failures are detected, explained and reported.
mod diagnostics {
    mod alarm_gossip;
    mod black_box_cost;
    mod bundle;
    mod bundle_summary;
    mod causes;
    mod crash_reports;
    mod device_text;
    mod events;
    mod exit_reasons;
    mod failure_catalog;
    mod introspection;
    mod log_styles;
    mod logs;
    mod mail_and_upload;
    mod misconfiguration;
    mod monitoring;
    mod outcomes;
    mod plain_relay;
    mod refused_starts;
    mod rescue;
    mod stacks;
    mod supervised;
    mod syslog;
    mod timeline;
    mod wrong_clock;
}

/// Timed documents and device routing.
mod documents {
    mod versions;
}

/// File buckets.
mod files {
    mod api;
    mod backups;
    mod changed_source;
    mod load;
    mod sweeps;
}

/// Devices with their own tokens.
mod fleets {
    mod devices;
    mod greedy;
    mod rights;
    mod shares;
    mod tokens;
}

/// The HTTP server, and outgoing requests.
mod http {
    mod bad_input;
    mod body_panics;
    mod fast_path;
    mod openapi;
    mod proxy;
}

/// Check-ins with a vendor's hub, its requests for bundles, and its offers.
mod hub {
    mod check_ins;
    mod guide;
    mod long;
    mod offers;
    mod requests;
}

/// Key ranges and secondary indexes.
mod indexes {
    mod beside_sqlite;
    mod long;
    mod queries;
}

/// Buckets, keys and values.
mod kv {
    mod buckets;
    mod idempotency;
    mod lists;
    mod prefixes;
    mod values;
}

/// Map buckets.
mod maps {
    mod operations;
}

/// Device presence.
mod presence {
    mod sessions;
}

/// Job queues.
mod queues {
    mod api;
    mod archive;
    mod clusters;
    mod faults;
}

/// The register of ids and their holders.
mod register {
    mod api;
    mod cluster;
    mod fences;
    mod long;
}

/// Delivery of changes to other systems.
mod sinks {
    mod api;
    mod hangs;
    mod long;
    mod pull;
    mod push;
    mod stalls;
    mod strong;
}

/// Replication between two clusters.
mod site {
    mod again;
    mod clocks_and_restores;
    mod linking;
    mod maps;
    mod replication;
    mod stalls;
    mod standby;
}

/// Scheduled imports from a URL.
mod sources {
    mod hangs;
    mod imports;
}

/// One node's disk: durability, corruption and space.
mod storage {
    mod damage;
    mod full_disk;
    mod kill_recovery;
    mod lone_repairs;
    mod million;
    mod reclaim;
    mod syncs;
}

/// Linearizable buckets.
mod strong {
    mod api;
    mod checker;
    mod histories;
    mod long;
}

/// The product as a whole: the examples, random operation and the binary itself.
mod system {
    mod corpus;
    mod instructions;
    mod lockers;
    mod metering;
    mod random;
    mod static_binary;
    mod long {
        mod root;
    }
}

/// Scheduled tasks.
mod tasks {
    mod alone;
    mod runs;
}

/// Import and export.
mod transfer {
    mod files;
    mod paths;
    mod round_trip;
}

/// Updates, and compatibility with earlier releases.
mod update {
    mod cluster;
    mod compatibility;
    mod old_data;
    mod program;
    mod releases;
    mod vendor;
    mod long {
        mod every_feature;
        mod upgrade;
    }
}

/// Change notifications.
mod watch {
    mod events;
    mod long;
    mod long_polls;
    mod others;
    mod topics;
}
