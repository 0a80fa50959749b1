//! This crate holds Ringfort's decision logic as pure (sans-I/O) state machines. They do no I/O,
//! read no clock, generate no random numbers, take no lock, spawn nothing and are never async.
//! Times, random values and messages are passed in as arguments.
//!
//! Each state machine has a *driver* in another crate, such as `kv`, `cluster` or `features`.
//! [`kv::forward`] is a short example of a state machine. A driver runs this loop:
//!
//! 1. Pass in an input and the current time, `now_ms`. The method is `handle`, or is named after
//!    the input.
//! 2. Call `poll_effect` until it returns `None`, and carry out each effect, such as sending a
//!    message or storing data.
//! 3. Wait for the next input, or for the deadline from `poll_timeout`. At the deadline, call
//!    `handle_timeout`.
//!
//! Some state machines have no effect queue, and return their decision directly. Examples are the
//! Raft-replicated cluster state (`control`) and the task scheduler. The simulator (`tests/sim`)
//! drives the same code with a simulated network, disk and clock.

pub mod access;
pub mod alarm_code;
pub mod app;
// The result of a successful command on the Raft-replicated state.
pub mod applied;
pub mod cache;
pub mod change_log;
pub mod cluster;
pub mod control;
pub mod diagnostics;
pub mod documents;
// Schedules work on stored rows by their due times.
pub mod due;
pub mod files;
// What a cluster stores about its software vendor's server.
pub mod hub;
pub mod kv;
// The versions of the stored and wire formats.
pub mod level;
pub mod message;
pub mod migrate;
// Deliberate bugs, which prove that the simulator detects violations.
pub mod mutant;
pub mod paxos;
pub mod presence;
pub mod privacy;
pub mod queue;
pub mod refusal;
// The lock service.
pub mod register;
pub mod release_file;
pub mod resource;
pub mod restore_marker;
// A placeholder for obsolete message variants.
pub mod retired;
pub mod secret;
pub mod sink_id;
// The link to a second cluster that shares buckets with this one.
pub mod site;
// Scheduled file imports.
pub mod sources;
pub mod standby;
pub mod tasks;
pub mod typed_time;
pub mod watch;
