//! Administration: access control and software upgrades.

pub mod access;
pub mod update;
