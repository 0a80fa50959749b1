//! A short run of each mode of the random test in `random/`. `tests/run --long random`, `overlap` and
//! `damage` run them for long.

use std::process::Command;

use crate::support::{BINARY, ended};

fn run_short(mode: &[&str]) {
    let mut command = Command::new("python3");
    command.args([
        "-B",
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/random"),
    ]);
    command.args(mode).args(["--binary", BINARY, "--short"]);

    let run = ended(command);
    assert!(run.code == 0, "{}\n{}", run.out, run.err);
    assert!(
        run.out.contains("end all checks"),
        "{}\n{}",
        run.out,
        run.err
    );
}

#[test]
fn a_short_run_of_random_steps_has_no_violation() {
    run_short(&[]);
}

#[test]
fn a_short_run_of_overlapping_steps_loses_no_work() {
    run_short(&["--overlap"]);
}

#[test]
fn a_few_rounds_of_damage_lose_only_what_the_repair_reports() {
    run_short(&["--damage", "--jobs", "2"]);
}
