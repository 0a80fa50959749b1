//! How many instructions the work of a request takes, held against what it took before: a count
//! does not depend on how busy the machine is, so speed cannot leak away unnoticed. After a change
//! that is meant, `RINGFORT_COUNT_ANEW=1` writes the new figures into `instructions.txt`. They are
//! those of the test profile; `tests/run --performance` counts them.

use std::path::Path;
use std::process::Command;

#[path = "../../../benches/scenarios.rs"]
mod scenarios;

/// Pieces of work that are counted.
const TIMES: u64 = 300;
/// Parts of 100 by which a figure may differ. One program always has the same figures within 0.1;
/// but what the compiler puts where after a change elsewhere moved the smallest of them by 5.
const TOLERANCE: f64 = 10.0;
/// Says what is to be done, in the program that is counted.
const SCENARIO: &str = "RINGFORT_SCENARIO";

/// What [`counted`] starts under valgrind.
#[test]
#[ignore = "the program whose instructions are counted; it asserts nothing"]
fn a_scenario_runs_where_it_is_asked_for() {
    let Ok(asked) = std::env::var(SCENARIO) else {
        return;
    };
    let (name, times) = asked.split_once('=').unwrap();
    let (_, scenario) = scenarios::SCENARIOS
        .into_iter()
        .find(|(known, _)| *known == name)
        .unwrap();
    scenario(times.parse().unwrap());
}

/// Instructions of a run.
fn counted(name: &str, times: u64) -> u64 {
    let program = std::env::current_exe().unwrap();
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg(program)
        .args([
            "--exact",
            "system::instructions::a_scenario_runs_where_it_is_asked_for",
            "--ignored",
            "--test-threads=1",
        ])
        .env(SCENARIO, format!("{name}={times}"))
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    let line = said.lines().find_map(|line| line.split_once("Collected :"));
    line.unwrap_or_else(|| panic!("{said}"))
        .1
        .trim()
        .parse()
        .unwrap()
}

mod long {
    use super::*;

    #[test]
    fn timed_the_work_of_a_request_takes_no_more_instructions_than_before() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/system/instructions.txt");
        let known = std::fs::read_to_string(&file).unwrap_or_default();
        let mut now = String::new();
        let mut differ = Vec::new();
        for (name, _) in scenarios::SCENARIOS {
            let each = (counted(name, TIMES) - counted(name, 0)) / TIMES;
            now += &format!("{name} {each}\n");
            let before = known
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .and_then(|rest| rest.trim().parse::<f64>().ok());
            let change = before.map_or(100.0, |before| (each as f64 / before - 1.0) * 100.0);
            if change.abs() > TOLERANCE {
                differ.push(format!("{name}: {each}, {change:+.1} %"));
            }
        }
        if std::env::var_os("RINGFORT_COUNT_ANEW").is_some() {
            std::fs::write(&file, now).unwrap();
        } else {
            assert!(
                differ.is_empty(),
                "instructions for each piece of work differ: {differ:?}; all: {now}"
            );
        }
    }
}
