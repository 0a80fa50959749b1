//! Tests of the convergence page's headline, and of the explanation of each machine's state.

use super::{light, sentence, why};
use ringfort_base::id::NodeId;
use ringfort_cluster::repair::nodes::NodeConvergence;
use ringfort_observe::agree::{AgreementVerdict, Part};

/// The report of a machine whose copies are all equal.
fn healthy_row(id: u64, name: &str) -> NodeConvergence {
    let digest = Some("0123456789abcdef".to_owned());
    NodeConvergence {
        id: NodeId(id),
        name: name.to_owned(),
        verdict: AgreementVerdict::Same,
        differs_in: Vec::new(),
        behind: 0,
        said_s: Some(3),
        applied: Some(40),
        digested: Some(40),
        control: digest.clone(),
        layout_version: Some(2),
        layout: digest.clone(),
        members: digest.clone(),
        data: digest,
        differing: Some(0),
        oldest_s: None,
        unsettled: Some(0),
        heals_s: None,
        uncompared_s: None,
        scrub_failed: false,
    }
}

fn headline_of_three_nodes(change: impl FnOnce(&mut [NodeConvergence])) -> (&'static str, String) {
    let mut rows = [
        healthy_row(1, "a"),
        healthy_row(2, "b"),
        healthy_row(3, "c"),
    ];
    change(&mut rows);
    sentence(&rows)
}

#[test]
fn the_headline_is_the_most_serious_finding() {
    let expected = |kind, sentence: &str| (kind, sentence.to_owned());
    assert_eq!(
        headline_of_three_nodes(|_| ()),
        expected("ok", "All copies are equal.")
    );
    assert_eq!(sentence(&[healthy_row(1, "a")]).0, "ok");
    let comparing = headline_of_three_nodes(|rows| rows[1].data = None);
    assert_eq!(
        comparing,
        expected("info", "Machine b is still comparing its data.")
    );
    let damaged =
        headline_of_three_nodes(|rows| (rows[1].data, rows[1].scrub_failed) = (None, true));
    assert_eq!(
        damaged,
        expected("warn", "Machine b has found damaged data on the disk.")
    );
    let uncompared = headline_of_three_nodes(|rows| rows[2].uncompared_s = Some(300));
    assert_eq!(
        uncompared,
        expected(
            "warn",
            "Machine c cannot be compared with this one, so the copies may differ."
        )
    );
    let make_behind = |rows: &mut [NodeConvergence]| {
        (rows[1].verdict, rows[1].behind) = (AgreementVerdict::Behind, 3)
    };
    assert_eq!(
        headline_of_three_nodes(make_behind),
        expected(
            "warn",
            "Machine b does not have the last 3 changes of settings yet."
        )
    );
    let make_differ = |row: &mut NodeConvergence, pairs| {
        (row.verdict, row.differs_in, row.differing) =
            (AgreementVerdict::Differs, vec![Part::Data], Some(pairs));
        (row.oldest_s, row.heals_s) = (Some(14), Some(9));
    };
    let data_differs = headline_of_three_nodes(|rows| {
        make_behind(rows);
        make_differ(&mut rows[0], 1);
        make_differ(&mut rows[2], 2);
    });
    assert_eq!(
        data_differs,
        expected(
            "warn",
            "2 pairs of copies differ for 14 s. They will be equal in about 9 s."
        )
    );
    let owner_down = headline_of_three_nodes(|rows| {
        make_differ(&mut rows[0], 1);
        rows[0].heals_s = None;
    });
    assert_eq!(
        owner_down,
        expected(
            "warn",
            "1 pair of copies differs for 14 s. They will be equal when all machines with their data are up."
        )
    );
    let silent = headline_of_three_nodes(|rows| {
        make_differ(&mut rows[0], 1);
        (rows[1].verdict, rows[2].verdict) = (AgreementVerdict::Silent, AgreementVerdict::Silent);
    });
    assert_eq!(
        silent,
        expected(
            "warn",
            "Machines b and c do not answer: their copies are not compared."
        )
    );
    let settings_diverged = headline_of_three_nodes(|rows| {
        rows[0].verdict = AgreementVerdict::Silent;
        (rows[1].verdict, rows[1].differs_in) =
            (AgreementVerdict::Differs, vec![Part::Control, Part::Layout]);
    });
    assert_eq!(
        settings_diverged,
        expected(
            "bad",
            "Machine b has different settings from the rest. This is an error in Ringfort: report it."
        )
    );
}

#[test]
fn each_machine_state_has_a_label_and_an_explanation() {
    let mut report = healthy_row(1, "a");
    assert_eq!(
        (light(&report).word, why(&report)),
        ("equal", String::new())
    );
    (report.verdict, report.behind) = (AgreementVerdict::Behind, 1);
    assert_eq!(why(&report), "by 1 change of settings");
    (report.verdict, report.differs_in) = (AgreementVerdict::Differs, vec![Part::Members]);
    assert_eq!(
        (light(&report).tone.class(), why(&report)),
        ("warn", "in which machines are up".to_owned())
    );
    report.differs_in = vec![Part::Control];
    assert_eq!(light(&report).tone.class(), "bad");
    (report.verdict, report.said_s) = (AgreementVerdict::Silent, None);
    assert_eq!(why(&report), "no report yet");
}
