//! One short seed of the random test in `random/`. `tests/run --random` runs it for long.

use std::process::Command;

use crate::support::{BINARY, ended};

#[test]
fn a_short_run_of_random_steps_has_no_violation() {
    let mut command = Command::new("python3");
    command.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/random"), "--binary", BINARY, "--short"]);
    let run = ended(command);
    assert!(run.code == 0 && run.out.contains("end all checks"), "{}\n{}", run.out, run.err);
}
