//! Pages about the internals of machines: their convergence, their runtime and the timeline.

pub mod convergence;
pub mod last;
pub mod runtime;
pub mod timeline;
