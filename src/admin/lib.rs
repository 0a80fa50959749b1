//! Administration: who may do what, and which release runs.

pub mod access;
pub mod update;
