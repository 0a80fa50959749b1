//! How machines are inside: whether all hold the same, what runs in them, what changed.

pub mod convergence;
pub mod last;
pub mod runtime;
pub mod timeline;
