//! Tests of the convergence page's headline, and of the explanation of each machine's state.

use super::{build_headline, light, why};
use ringfort_base::id::NodeId;
use ringfort_cluster::repair::nodes::NodeConvergence;
use ringfort_observe::agree::{AgreementVerdict, Part};

/// The report of a machine whose copies are all equal.
fn healthy_report(id: u64, name: &str) -> NodeConvergence {
    let digest = Some("0123456789abcdef".to_owned());
    NodeConvergence {
        id: NodeId(id),
        name: name.to_owned(),
        verdict: AgreementVerdict::Same,
        differs_in: Vec::new(),
        log_entries_behind: 0,
        report_age_s: Some(3),
        applied_index: Some(40),
        digested: Some(40),
        control_digest: digest.clone(),
        layout_version: Some(2),
        layout_digest: digest.clone(),
        members_digest: digest.clone(),
        data: digest,
        differing: Some(0),
        oldest_s: None,
        unstable_partition_count: Some(0),
        heals_s: None,
        uncompared_for_s: None,
        scrub_failed: false,
    }
}

fn headline_of_three_nodes(change: impl FnOnce(&mut [NodeConvergence])) -> (&'static str, String) {
    let mut reports = [
        healthy_report(1, "a"),
        healthy_report(2, "b"),
        healthy_report(3, "c"),
    ];
    change(&mut reports);
    build_headline(&reports)
}

#[test]
fn the_headline_is_the_most_serious_finding() {
    let expected_headline = |css_class, sentence: &str| (css_class, sentence.to_owned());
    assert_eq!(
        headline_of_three_nodes(|_| ()),
        expected_headline("ok", "All copies are equal.")
    );
    assert_eq!(build_headline(&[healthy_report(1, "a")]).0, "ok");
    let comparing_headline = headline_of_three_nodes(|reports| reports[1].data = None);
    assert_eq!(
        comparing_headline,
        expected_headline("info", "Machine b is still comparing its data.")
    );
    let damaged_headline = headline_of_three_nodes(|reports| {
        (reports[1].data, reports[1].scrub_failed) = (None, true)
    });
    assert_eq!(
        damaged_headline,
        expected_headline("warn", "Machine b has found damaged data on the disk.")
    );
    let uncompared_headline =
        headline_of_three_nodes(|reports| reports[2].uncompared_for_s = Some(300));
    assert_eq!(
        uncompared_headline,
        expected_headline(
            "warn",
            "Machine c cannot be compared with this one, so the copies may differ."
        )
    );
    let make_behind = |reports: &mut [NodeConvergence]| {
        (reports[1].verdict, reports[1].log_entries_behind) = (AgreementVerdict::Behind, 3)
    };
    assert_eq!(
        headline_of_three_nodes(make_behind),
        expected_headline(
            "warn",
            "Machine b does not have the last 3 changes of settings yet."
        )
    );
    let make_differ = |report: &mut NodeConvergence, pair_count| {
        (report.verdict, report.differs_in, report.differing) = (
            AgreementVerdict::Differs,
            vec![Part::Data],
            Some(pair_count),
        );
        (report.oldest_s, report.heals_s) = (Some(14), Some(9));
    };
    let data_differs_headline = headline_of_three_nodes(|reports| {
        make_behind(reports);
        make_differ(&mut reports[0], 1);
        make_differ(&mut reports[2], 2);
    });
    assert_eq!(
        data_differs_headline,
        expected_headline(
            "warn",
            "2 pairs of copies differ for 14 s. They will be equal in about 9 s."
        )
    );
    let owner_down_headline = headline_of_three_nodes(|reports| {
        make_differ(&mut reports[0], 1);
        reports[0].heals_s = None;
    });
    assert_eq!(
        owner_down_headline,
        expected_headline(
            "warn",
            "1 pair of copies differs for 14 s. They will be equal when all machines with their data are up."
        )
    );
    let unresponsive_headline = headline_of_three_nodes(|reports| {
        make_differ(&mut reports[0], 1);
        (reports[1].verdict, reports[2].verdict) =
            (AgreementVerdict::Silent, AgreementVerdict::Silent);
    });
    assert_eq!(
        unresponsive_headline,
        expected_headline(
            "warn",
            "Machines b and c do not answer: their copies are not compared."
        )
    );
    let settings_diverged_headline = headline_of_three_nodes(|reports| {
        reports[0].verdict = AgreementVerdict::Silent;
        (reports[1].verdict, reports[1].differs_in) =
            (AgreementVerdict::Differs, vec![Part::Control, Part::Layout]);
    });
    assert_eq!(
        settings_diverged_headline,
        expected_headline(
            "bad",
            "Machine b has different settings from the rest. This is an error in Ringfort: report it."
        )
    );
}

#[test]
fn each_machine_state_has_a_label_and_an_explanation() {
    let mut report = healthy_report(1, "a");
    assert_eq!(
        (light(&report).word, why(&report)),
        ("equal", String::new())
    );
    (report.verdict, report.log_entries_behind) = (AgreementVerdict::Behind, 1);
    assert_eq!(why(&report), "by 1 change of settings");
    (report.verdict, report.differs_in) = (AgreementVerdict::Differs, vec![Part::Members]);
    assert_eq!(
        (light(&report).tone.class(), why(&report)),
        ("warn", "in which machines are up".to_owned())
    );
    report.differs_in = vec![Part::Control];
    assert_eq!(light(&report).tone.class(), "bad");
    (report.verdict, report.report_age_s) = (AgreementVerdict::Silent, None);
    assert_eq!(why(&report), "no report yet");
}
