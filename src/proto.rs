//! Floor 1: pure cores. No I/O, no clock, no entropy, no spawn, no lock, no async: whatever varies is an argument.

pub mod access;
pub mod cluster;
pub mod control;
pub mod diagnostics;
pub mod kv;
pub mod message;
pub mod mutant;
pub mod tasks;
