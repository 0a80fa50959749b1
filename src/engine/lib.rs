//! The engine runs an app's JavaScript in a sandboxed child process, which holds no state and may
//! die at any moment. Its standard input is a socket to its node, and [`wire`] defines the
//! messages. The node treats them as untrusted input.

use std::io;

mod backlog;
mod calls;
mod event_loop;
mod heap;
mod link;
mod natives;
mod sandbox;
mod signals;
pub mod wire;

pub use event_loop::PRELUDE;

/// The only argument of an engine process.
pub const COMMAND: &str = "engine";

/// Serves until the node closes the socket. It must be the first and only thing that the process
/// does.
pub fn run() -> io::Result<()> {
    // The first read of a clock locates the vDSO, which the sandbox would prevent. Without this
    // early read, every later one would be a system call.
    calls::now();

    if let Err(error) = sandbox::enter() {
        let mut output = link::Output::default();
        output.send(&wire::ToNode::Unconfined {
            why: &error.to_string(),
        });
        return output.flush();
    }
    event_loop::run()
}
