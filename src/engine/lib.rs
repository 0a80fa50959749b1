//! The engine runs an app's JavaScript in a sandboxed child process, which holds no persistent
//! state and may die at any moment. Its standard input is a socket to its node, and [`wire`]
//! defines the messages. The node treats the engine's messages as untrusted input.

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
    // The first read of a clock locates the vDSO (the kernel's code for reading clocks without a
    // system call), which the sandbox would prevent. Without this early read, every later clock
    // read would be a system call.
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
