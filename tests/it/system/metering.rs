//! The example `docs/examples/metering`, a whole system as one app. The check follows its tutorial.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::support::cluster::free_ports;
use crate::support::examples::{EXAMPLES, Example, output_of, program, shell, sql};
use crate::support::manual::code_blocks;
use crate::support::{Ended, ended, eventually, spawn_logged};
use ringfort::base::time::WallTime;

/// The `sh` blocks of the tutorial.
fn tutorial() -> Vec<String> {
    let text = fs::read_to_string(format!("{EXAMPLES}/metering/README.md")).unwrap();
    code_blocks(&text, "sh")
        .into_iter()
        .map(str::to_owned)
        .collect()
}

async fn until_it_prints(dir: &Path, script: &str, text: &str) {
    eventually(text, async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        ended(shell(dir, script)).out.contains(text).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_example_bills_each_reading_once_through_a_bad_release_a_fix_and_kills() {
    let dir = tempfile::tempdir().unwrap();
    let run = format!("{EXAMPLES}/metering/run");
    let data = dir.path().join("metering-data");
    let log = dir.path().join("log");
    let mut example = Example(spawn_logged(
        program(dir.path(), &run, &["up", &free_ports(18).to_string()]),
        &log,
    ));
    let read = |name: &str| fs::read_to_string(data.join(name)).unwrap_or_default();
    eventually("the meters have started", async || {
        assert!(
            example.0.try_wait().unwrap().is_none(),
            "{}{}",
            fs::read_to_string(&log).unwrap(),
            read("setup.log")
        );
        data.join("meters.db").exists().then_some(())
    })
    .await;
    let reach = async |file: &str, count: &str, least: u64| {
        eventually(count, async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            (sql(&data, file, count) >= least).then_some(())
        })
        .await;
    };
    reach(
        "meters.db",
        "SELECT count(DISTINCT meter) FROM readings WHERE confirmed",
        12,
    )
    .await;

    let [show, bad_release, status, load, find, fix, kills]: [String; 7] =
        tutorial().try_into().unwrap();
    until_it_prints(&data, &show, "millicents").await;
    output_of(shell(&data, &bad_release));
    until_it_prints(&data, &status, "from 1.1.0 to 1.0.0").await;
    output_of(shell(&data, &load));
    until_it_prints(&data, &find, "hills-1").await;
    output_of(shell(&data, &fix));
    reach(
        "meters.db",
        "SELECT count(*) FROM readings WHERE confirmed AND wh > 5000",
        1,
    )
    .await;
    output_of(shell(&data, &kills));
    let since = WallTime::now().rfc3339();
    let reporting =
        format!("SELECT count(DISTINCT meter) FROM readings WHERE confirmed AND at > '{since}'");
    reach("meters.db", &reporting, 12).await;
    reach("office.db", "SELECT count(DISTINCT tariff) FROM lines", 2).await;

    let check =
        |patience: &str| -> Ended { ended(program(dir.path(), &run, &["check", patience])) };
    let checked = check("120");
    assert!(checked.code == 0, "{checked:?}");
    assert!(checked.out.contains(", 2: "), "{checked:?}");
    until_it_prints(&data, &status, "1.1.1 is in force").await;

    // The check can fail.
    sql(
        &data,
        "office.db",
        "INSERT INTO lines SELECT * FROM lines WHERE meter = 'hills-1' AND number = 1",
    );
    sql(
        &data,
        "office.db",
        "UPDATE lines SET tariff = 3 - tariff WHERE meter = 'hills-2' AND number = 1",
    );
    sql(
        &data,
        "office.db",
        "DELETE FROM lines WHERE meter = 'hills-3' AND number = 1",
    );
    let faults = check("0").err;
    assert!(
        (1..=3).all(|meter| faults.contains(&format!("reading 1 of hills-{meter} "))),
        "{faults}"
    );
}
