//! The first sentence and the state of the verdict, for each kind of evidence.

use super::{Assessment, ClusterHealth, Evidence};
use ringfort_base::id::NodeId;
use ringfort_observe::alarm::{Alarm, Finding, fold};
use ringfort_proto::alarm_code::Code;

fn healthy<'e>() -> Evidence<'e> {
    let names = [(NodeId(3), "n3".to_owned())].into();
    Evidence {
        counts: Some(Assessment::new(ClusterHealth::Ok, "Requests succeed.")),
        names,
        ..Evidence::default()
    }
}

fn alarm_on_n3(code: Code) -> Vec<Alarm> {
    let finding = Finding::of_node(code, NodeId(3), "Cause.".to_owned(), "Remedy.");
    fold(vec![Alarm::new(finding, 0)])
}

#[track_caller]
fn assert_begins(evidence: &Evidence<'_>, state: ClusterHealth, beginning: &str) {
    let verdict = evidence.verdict();
    assert!(verdict.state == state, "{verdict:?}");
    assert!(verdict.text.starts_with(beginning), "{verdict:?}");
    assert_eq!(
        verdict.text.contains("All is well"),
        state == ClusterHealth::Ok,
        "{verdict:?}"
    );
}

#[test]
fn the_first_sentence_states_whether_requests_succeed() {
    assert_begins(
        &healthy(),
        ClusterHealth::Ok,
        "Requests succeed. All is well.",
    );
    assert_begins(
        &Evidence::default(),
        ClusterHealth::Notice,
        "Whether requests succeed is not known",
    );
    assert_begins(
        &Evidence {
            all_drained: true,
            ..healthy()
        },
        ClusterHealth::Failing,
        "Requests through a load balancer fail",
    );

    let changed = Assessment {
        remark: Some("Traffic has changed."),
        ..Assessment::new(ClusterHealth::Notice, "Requests succeed.")
    };
    let alarms = alarm_on_n3(Code::SlowDisk);
    let evidence = Evidence {
        counts: Some(changed),
        alarms: &alarms,
        ..healthy()
    };
    assert_eq!(
        evidence.verdict().text,
        "Requests succeed. n3 has a slow disk.",
        "an alarm replaces the remark"
    );

    let alarms = alarm_on_n3(Code::NoQuorum);
    assert_begins(
        &Evidence {
            alarms: &alarms,
            ..healthy()
        },
        ClusterHealth::Failing,
        "Requests fail,",
    );
}

#[test]
fn missing_counts_are_not_taken_for_good_ones() {
    let silent = Evidence {
        uncounted: vec!["n3"],
        ..healthy()
    };
    assert_begins(
        &silent,
        ClusterHealth::Notice,
        "Requests succeed; the counts of n3 are missing.",
    );

    let alarms = alarm_on_n3(Code::RequestsRefused);
    assert_begins(
        &Evidence {
            alarms: &alarms,
            ..silent
        },
        ClusterHealth::Failing,
        "Requests fail on n3",
    );
    assert_begins(
        &Evidence {
            alarms: &alarms,
            ..healthy()
        },
        ClusterHealth::Degraded,
        "Some requests are refused.",
    );
}
