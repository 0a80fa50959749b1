//! Tests of the page's headline and of each machine's explanation.

use super::{light, sentence, why};
use ringfort_base::id::NodeId;
use ringfort_cluster::repair::nodes::NodeConvergence;
use ringfort_observe::agree::{AgreementVerdict, Part};

fn row(id: u64, name: &str) -> NodeConvergence {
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

fn three(change: impl FnOnce(&mut [NodeConvergence])) -> (&'static str, String) {
    let mut rows = [row(1, "a"), row(2, "b"), row(3, "c")];
    change(&mut rows);
    sentence(&rows)
}

#[test]
fn the_headline_is_the_most_serious_finding() {
    let headline = |kind, sentence: &str| (kind, sentence.to_owned());
    assert_eq!(three(|_| ()), headline("ok", "All copies are equal."));
    assert_eq!(sentence(&[row(1, "a")]).0, "ok");
    let comparing = three(|rows| rows[1].data = None);
    assert_eq!(
        comparing,
        headline("info", "Machine b is still comparing its data.")
    );
    let damaged = three(|rows| (rows[1].data, rows[1].scrub_failed) = (None, true));
    assert_eq!(
        damaged,
        headline("warn", "Machine b has found damaged data on the disk.")
    );
    let cut_off = three(|rows| rows[2].uncompared_s = Some(300));
    assert_eq!(
        cut_off,
        headline(
            "warn",
            "Machine c cannot be compared with this one, so the copies may differ."
        )
    );
    let behind = |rows: &mut [NodeConvergence]| {
        (rows[1].verdict, rows[1].behind) = (AgreementVerdict::Behind, 3)
    };
    assert_eq!(
        three(behind),
        headline(
            "warn",
            "Machine b does not have the last 3 changes of settings yet."
        )
    );
    let differ = |row: &mut NodeConvergence, pairs| {
        (row.verdict, row.differs_in, row.differing) =
            (AgreementVerdict::Differs, vec![Part::Data], Some(pairs));
        (row.oldest_s, row.heals_s) = (Some(14), Some(9));
    };
    let data = three(|rows| {
        behind(rows);
        differ(&mut rows[0], 1);
        differ(&mut rows[2], 2);
    });
    assert_eq!(
        data,
        headline(
            "warn",
            "2 pairs of copies differ for 14 s. They will be equal in about 9 s."
        )
    );
    let away = three(|rows| {
        differ(&mut rows[0], 1);
        rows[0].heals_s = None;
    });
    assert_eq!(
        away,
        headline(
            "warn",
            "1 pair of copies differs for 14 s. They will be equal when all machines with their data are up."
        )
    );
    let silent = three(|rows| {
        differ(&mut rows[0], 1);
        (rows[1].verdict, rows[2].verdict) = (AgreementVerdict::Silent, AgreementVerdict::Silent);
    });
    assert_eq!(
        silent,
        headline(
            "warn",
            "Machines b and c do not answer: their copies are not compared."
        )
    );
    let split = three(|rows| {
        rows[0].verdict = AgreementVerdict::Silent;
        (rows[1].verdict, rows[1].differs_in) =
            (AgreementVerdict::Differs, vec![Part::Control, Part::Layout]);
    });
    assert_eq!(
        split,
        headline(
            "bad",
            "Machine b has different settings from the rest. This is an error in Ringfort: report it."
        )
    );
}

#[test]
fn a_word_is_explained() {
    let mut one = row(1, "a");
    assert_eq!((light(&one).word, why(&one)), ("equal", String::new()));
    (one.verdict, one.behind) = (AgreementVerdict::Behind, 1);
    assert_eq!(why(&one), "by 1 change of settings");
    (one.verdict, one.differs_in) = (AgreementVerdict::Differs, vec![Part::Members]);
    assert_eq!(
        (light(&one).tone.class(), why(&one)),
        ("warn", "in which machines are up".to_owned())
    );
    one.differs_in = vec![Part::Control];
    assert_eq!(light(&one).tone.class(), "bad");
    (one.verdict, one.said_s) = (AgreementVerdict::Silent, None);
    assert_eq!(why(&one), "no report yet");
}
