//! Tests the verdict (the cluster's overall health): its state and first sentence for each kind of
//! evidence.

use super::{Assessment, ClusterHealth, Evidence};
use ringfort_base::id::NodeId;
use ringfort_observe::alarm::{Alarm, Finding, group_by_root_cause};
use ringfort_proto::alarm_code::Code;

fn healthy_evidence<'e>() -> Evidence<'e> {
    let machine_names = [(NodeId(3), "n3".to_owned())].into();
    Evidence {
        counts_assessment: Some(Assessment::new(ClusterHealth::Ok, "Requests succeed.")),
        machine_names,
        ..Evidence::default()
    }
}

fn alarm_on_n3(code: Code) -> Vec<Alarm> {
    let finding = Finding::of_node(code, NodeId(3), "Cause.".to_owned(), "Remedy.");
    group_by_root_cause(vec![Alarm::new(finding, 0)])
}

#[track_caller]
fn assert_verdict(evidence: &Evidence<'_>, state: ClusterHealth, text_prefix: &str) {
    let verdict = evidence.verdict();
    assert!(verdict.state == state, "{verdict:?}");
    assert!(verdict.text.starts_with(text_prefix), "{verdict:?}");
    assert_eq!(
        verdict.text.contains("All is well"),
        state == ClusterHealth::Ok,
        "{verdict:?}"
    );
}

#[test]
fn the_first_sentence_states_whether_requests_succeed() {
    assert_verdict(
        &healthy_evidence(),
        ClusterHealth::Ok,
        "Requests succeed. All is well.",
    );
    assert_verdict(
        &Evidence::default(),
        ClusterHealth::Notice,
        "Whether requests succeed is not known",
    );
    assert_verdict(
        &Evidence {
            all_drained: true,
            ..healthy_evidence()
        },
        ClusterHealth::Failing,
        "Requests through a load balancer fail",
    );

    let changed_traffic = Assessment {
        remark: Some("Traffic has changed."),
        ..Assessment::new(ClusterHealth::Notice, "Requests succeed.")
    };
    let alarms = alarm_on_n3(Code::SlowDisk);
    let evidence = Evidence {
        counts_assessment: Some(changed_traffic),
        alarms: &alarms,
        ..healthy_evidence()
    };
    assert_eq!(
        evidence.verdict().text,
        "Requests succeed. n3 has a slow disk.",
        "an alarm replaces the remark"
    );

    let alarms = alarm_on_n3(Code::NoQuorum);
    assert_verdict(
        &Evidence {
            alarms: &alarms,
            ..healthy_evidence()
        },
        ClusterHealth::Failing,
        "Requests fail,",
    );
}

#[test]
fn missing_request_counts_do_not_give_a_healthy_verdict() {
    let without_n3_counts = Evidence {
        uncounted_machines: vec!["n3"],
        ..healthy_evidence()
    };
    assert_verdict(
        &without_n3_counts,
        ClusterHealth::Notice,
        "Requests succeed; the counts of n3 are missing.",
    );

    let alarms = alarm_on_n3(Code::RequestsRefused);
    assert_verdict(
        &Evidence {
            alarms: &alarms,
            ..without_n3_counts
        },
        ClusterHealth::Failing,
        "Requests fail on n3",
    );
    assert_verdict(
        &Evidence {
            alarms: &alarms,
            ..healthy_evidence()
        },
        ClusterHealth::Degraded,
        "Some requests are refused.",
    );
}
