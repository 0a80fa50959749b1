//! The HTTP server owns listeners, connections, the route table and the access check. It enforces the limits on bodies
//! and responses. The handlers live one layer up: `api` for devices and programs, `console` for browsers.

pub mod admission;
pub mod answer;
pub mod body;
pub mod change_stream;
pub mod connection;
pub mod connections;
pub mod cookie;
mod cors;
pub mod crashes;
pub mod etag;
pub mod frames;
pub mod framing;
pub mod gate;
mod half_close;
pub mod handover;
pub mod host;
pub mod lines;
pub mod lingering_close;
pub mod logs;
pub mod long_poll;
pub mod malformed;
pub mod origin;
pub mod path;
pub mod problem;
pub mod query;
mod quick;
pub mod reach;
pub mod refusals;
pub mod rescue;
pub mod route;
pub mod server;
pub mod simple;
pub mod sinks;
pub mod sse;
pub mod tls;
