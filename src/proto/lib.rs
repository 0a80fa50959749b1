//! This crate holds the product's decision logic as pure state machines, which the project calls
//! *cores*. They do no I/O, read no clock, generate no random numbers, take no lock, spawn nothing
//! and are never async. Everything that varies is an argument.
//!
//! A *driver* in a crate such as `kv`, `cluster` or `features` owns the state machine of each
//! protocol and runs it in a loop. The driver passes in each input, through `handle` or a method
//! named after the input, and the time as `now_ms`. It calls `poll_effect` until that returns
//! `None`, and carries out each effect: send, store or answer. It then waits for the next input or
//! for the deadline from `poll_timeout`. At the deadline it calls `handle_timeout`. [`kv::forward`]
//! is a short example. Other state machines, such as the control state and the scheduler, return
//! their decision from the call. The simulator (`tests/sim`) drives the same code with a simulated
//! network, disk and clock.

pub mod access;
pub mod alarm_code;
pub mod app;
pub mod applied;
pub mod cache;
pub mod change_log;
pub mod cluster;
pub mod control;
pub mod diagnostics;
pub mod documents;
pub mod due;
pub mod files;
pub mod hub;
pub mod kv;
pub mod level;
pub mod message;
pub mod migrate;
pub mod mutant;
pub mod paxos;
pub mod presence;
pub mod privacy;
pub mod queue;
pub mod refusal;
pub mod register;
pub mod release_file;
pub mod resource;
pub mod restore_marker;
pub mod retired;
pub mod secret;
pub mod sink_id;
pub mod site;
pub mod sources;
pub mod tasks;
pub mod typed_time;
pub mod watch;
