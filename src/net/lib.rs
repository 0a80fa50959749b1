//! The network layer connects nodes to each other and resolves names. No other layer opens sockets
//! to peers.

pub mod call;
pub mod client;
pub mod half_open;
pub mod interfaces;
mod neighbours;
pub mod peer;
pub mod resolve;
pub mod roots;
mod routes;
mod task;
pub mod tls;
pub mod wire;
