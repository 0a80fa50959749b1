//! The entry point of the binary. All logic is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    ExitCode::from(ringfort::daemon::main())
}
