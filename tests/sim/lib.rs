//! A whole cluster in one thread under one seed: the shipped cores over twins of the network, the
//! journal and the index, under every fault that the house is built for, against a reference that
//! knows only what clients were told.
//!
//! The same seed gives the same run. A run in which a fault of its plan never hit has shown nothing
//! and is rejected.

mod campaign;
mod check;
mod client;
mod control;
mod disk;
pub mod duel;
mod faults;
mod history;
pub mod increments;
mod io;
mod lineage;
mod log;
mod marks;
mod net;
mod node;
mod queue;
mod queue_model;
mod records;
mod rng;
pub mod sites;
pub mod standby;
pub mod tasks;
mod wire;
mod words;
mod world;

pub use campaign::{ALL_MUTANTS, Campaign, fault_named, mutant_named, promise_named, yardstick};
pub use campaign::{
    FILE_MUTANTS, INCREMENT_MUTANTS, LOG_MUTANTS, MAP_MUTANTS, OBJECT_MUTANTS, OUTBOX_MUTANTS,
    QUEUE_MUTANTS, SITE_MUTANTS, STANDBY_MUTANTS, STRONG_MUTANTS,
};
pub use check::Promise;
pub use faults::Fault;
pub use history::{Step, find_flaw};
pub use ringfort_proto::mutant::Mutant;
pub use world::stalls::Stall;
pub use world::{Plan, Report, run};
