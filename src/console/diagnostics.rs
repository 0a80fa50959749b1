//! Pages about the internals of machines: whether their copies of the data agree, the state of
//! their processes, and the timeline of events.

pub mod convergence;
pub mod last;
pub mod runtime;
pub mod timeline;
