//! The engine runs an app's JavaScript in a sandboxed child process of a Ringfort node. The process
//! holds no persistent state and may die at any moment. Its standard input is a socket to the node,
//! and [`wire`] defines the messages. The node treats the engine's messages as untrusted input.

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

/// The subcommand that starts an engine process. It takes no arguments.
pub const SUBCOMMAND_NAME: &str = "engine";

/// Serves calls until the node closes the socket. The process must do nothing else before or after
/// this function.
pub fn run() -> io::Result<()> {
    // Read a clock before entering the sandbox. The first read locates the vDSO, which lets later
    // reads avoid a system call. The sandbox would block that lookup.
    calls::now();

    if let Err(error) = sandbox::enter() {
        let mut output = link::OutputBuffer::default();
        output.send(&wire::ToNode::SandboxFailed {
            reason: &error.to_string(),
        });
        return output.flush();
    }
    event_loop::run()
}
