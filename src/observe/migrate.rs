//! Tests that crash reports written by release 0.1.0 can still be read. The code that converts old
//! formats is in `proto::migrate`.

use serde_json::Value;

use crate::crash::{CrashId, Kind, Report};
use ringfort_base::flight::WorkInProgress;
use ringfort_base::id::NodeId;

#[test]
fn a_version_1_crash_report_stays_readable() {
    let id = CrashId::new(1_795_188_990_123, NodeId(2), 0xab);
    let report = Report {
        name: "n2".to_owned(),
        release: "0.1.0".to_owned(),
        build: "8eba115".to_owned(),
        thread: Some("worker".to_owned()),
        task: Some("repair".to_owned()),
        backtrace: vec!["0: ringfort::node::x::h0123456789abcdef".to_owned()],
        log: vec!["a line".to_owned()],
        doing: vec![WorkInProgress {
            what: "get".to_owned(),
            running: 1,
            done: 2,
        }],
        uptime_ms: 5,
        ..Report::new(
            id,
            "2026-11-20T15:36:30.123Z".to_owned(),
            1_795_188_990_123,
            Kind::Panic,
            "index 7 of 3".to_owned(),
        )
    };
    let report = report.finalize();
    let golden_json = include_str!("migrate/crash_report_v1.json");
    assert_eq!(Report::parse(golden_json.as_bytes()).unwrap(), report);
    let mut expected_json: Value = serde_json::from_str(golden_json).unwrap();
    let obsolete_field = expected_json.as_object_mut().unwrap().remove("recorder");
    assert!(obsolete_field.is_some());
    assert_eq!(
        expected_json,
        serde_json::from_slice::<Value>(&report.encode()).unwrap()
    );
}
