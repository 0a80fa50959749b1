//! Administration: access control and updates.

pub mod access;
pub mod update;
