//! The example `docs/examples/metering`, which uses most features at once. The check follows its tutorial.

use std::fs;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::cluster::free_ports;
use crate::support::{BINARY, Ended, ended, eventually, python, spawn_logged};

mod long;

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/examples");

/// A program in `dir` that finds this binary, and a Python with this client.
fn program(dir: &Path, name: &str, words: &[&str]) -> Command {
    let python = python();
    let bins = [Path::new(python.get_program()), Path::new(BINARY)].map(|path| path.parent().unwrap().display());
    let mut command = Command::new(name);
    command.args(words).current_dir(dir).env("PYTHONDONTWRITEBYTECODE", "1");
    command.env("PATH", format!("{}:{}:{}", bins[0], bins[1], std::env::var("PATH").unwrap()));
    command.env("PYTHONPATH", format!("{EXAMPLES}:{EXAMPLES}/../../clients/python/src"));
    command
}

/// Runs a statement in one of the example's SQLite files. Gives the first number of the result, or 0.
fn sql(dir: &Path, file: &str, statement: &str) -> u64 {
    let code = "import sqlite3, sys\nwith sqlite3.connect(sys.argv[1]) as db: print(*db.execute(sys.argv[2]).fetchone() or [0])";
    ended(program(dir, "python3", &["-c", code, file, statement])).out.trim().parse().unwrap_or(0)
}

fn pid(child: &Child) -> Pid {
    Pid::from_child(child)
}

/// Stops the example in order, so that it takes its programs along.
struct Example(Child);

impl Drop for Example {
    fn drop(&mut self) {
        let _gone = kill_process(pid(&self.0), Signal::TERM);
        let _reaped = self.0.wait();
    }
}

#[tokio::test]
async fn the_example_bills_each_reading_once_although_a_node_a_gateway_and_a_biller_die() {
    let dir = tempfile::tempdir().unwrap();
    let run = format!("{EXAMPLES}/metering/run");
    let data = dir.path().join("metering-data");
    let log = dir.path().join("log");
    let mut example = Example(spawn_logged(program(dir.path(), &run, &["up", &free_ports(18).to_string()]), &log));
    let read = |name: &str| fs::read_to_string(data.join(name)).unwrap_or_default();
    eventually("the gateway has a meter", async || {
        assert!(example.0.try_wait().unwrap().is_none(), "{}{}", fs::read_to_string(&log).unwrap(), read("setup.log"));
        ["1", "2", "3"].iter().any(|number| read(&format!("gateway-{number}.log")).contains("holds")).then_some(())
    })
    .await;
    let reach = async |file: &str, count: &str, least: u64| {
        eventually(count, async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            (sql(&data, file, count) >= least).then_some(())
        })
        .await;
    };
    reach("meters.db", "SELECT count(DISTINCT meter) FROM readings WHERE confirmed", 12).await;
    let holder =
        ["gateway-1", "gateway-2", "gateway-3"].into_iter().find(|it| read(&format!("{it}.log")).contains("holds"));
    for name in [holder.unwrap(), "biller-1", "n2"] {
        kill_process_group(Pid::from_raw(read(&format!("{name}.pid")).parse().unwrap()).unwrap(), Signal::KILL)
            .unwrap();
    }
    let before = sql(&data, "meters.db", "SELECT max(number) FROM readings");
    reach("meters.db", &format!("SELECT count(*) FROM readings WHERE confirmed AND number = {before} + 1"), 12).await;
    reach("office.db", "SELECT count(DISTINCT tariff) FROM lines", 2).await;

    let check = |patience: &str| -> Ended { ended(program(dir.path(), &run, &["check", patience])) };
    let checked = check("120");
    assert!(checked.code == 0 && checked.out.contains(", 2: "), "{checked:?}");

    // The check can fail.
    sql(&data, "office.db", "INSERT INTO lines SELECT * FROM lines WHERE meter = 'hills-1' AND number = 1");
    sql(&data, "office.db", "UPDATE lines SET tariff = 3 - tariff WHERE meter = 'hills-2' AND number = 1");
    sql(&data, "office.db", "DELETE FROM lines WHERE meter = 'hills-3' AND number = 1");
    let faults = check("0").err;
    assert!((1..=3).all(|meter| faults.contains(&format!("reading 1 of hills-{meter} "))), "{faults}");
}
