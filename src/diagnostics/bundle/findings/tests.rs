//! Tests the findings (the diagnosed problems and their causes) in a diagnostics bundle's report.
//! The input is hard-coded JSON documents.

use serde_json::{Value, json};

use ringfort_proto::diagnostics::facts::AlarmFacts;

use super::Findings;

fn findings_for_alarms(alarms: &[Value]) -> Findings {
    let reported_alarms: Vec<Value> = alarms
        .iter()
        .map(|alarm| json!({ "alarm": alarm }))
        .collect();
    Findings::of(&[("alarms", json!({ "alarms": reported_alarms }))].into())
}

/// The findings for three machines, with many late pings on `bad_links`. `late_percent` is the
/// share of time for which each machine's timers ran late. A high value means that the machine is
/// overloaded.
fn findings_for_links(bad_links: &[(u64, u64)], late_percent: u64) -> Findings {
    let machine = |from_node: u64| {
        let late_ping_count = |to_node| {
            if bad_links.contains(&(from_node, to_node))
                || bad_links.contains(&(to_node, from_node))
            {
                20
            } else {
                4
            }
        };
        let peer = |to_node| json!({ "node": to_node, "name": format!("n{to_node}"), "pings": 120, "pings_late": late_ping_count(to_node) });
        let peers: Vec<Value> = (1..=3)
            .filter(|to_node| *to_node != from_node)
            .map(peer)
            .collect();
        json!({ "node": from_node, "name": format!("n{from_node}"), "peers": peers, "process": { "late_percent": late_percent } })
    };
    Findings::of(
        &[(
            "machines",
            json!({ "machines": [machine(1), machine(2), machine(3)] }),
        )]
        .into(),
    )
}

#[test]
fn consequence_is_listed_once_under_the_root_alarm_of_its_machine() {
    let findings = findings_for_alarms(&[
        json!({ "code": "member_vanished", "node": 2, "cause": "2 vanished" }),
        json!({ "code": "member_vanished", "node": 3, "cause": "3 vanished" }),
        json!({ "code": "member_down", "node": 2, "cause": "2 down", "follows_from": "member_vanished" }),
        json!({ "code": "member_down", "node": 3, "cause": "3 down", "follows_from": "member_vanished" }),
        json!({ "code": "no_quorum", "cause": "no quorum", "follows_from": "member_down" }),
    ]);
    assert_eq!(findings.current[0].consequences, ["2 down", "no quorum"]);
    assert_eq!(findings.current[1].consequences, ["3 down"]);
}

#[test]
fn same_alarm_on_several_machines_is_merged_with_differing_texts_as_evidence() {
    let disk_full_alarm = |node, free_mib| {
        let facts = AlarmFacts {
            machine: Some(format!("n{node}")),
            ..AlarmFacts::from_cause("MiB")
        };
        json!({ "code": "disk_full", "node": node, "cause": format!("Machine `n{node}`: {free_mib} MiB"), "facts": facts })
    };
    let findings = findings_for_alarms(&[
        disk_full_alarm(1, 9),
        disk_full_alarm(2, 9),
        disk_full_alarm(3, 7),
    ]);
    assert_eq!(
        (findings.current.len(), findings.current[0].cause.as_str()),
        (1, "n1, n2, n3: 9 MiB")
    );
    assert_eq!(findings.current[0].evidence, ["n3: 7 MiB"]);
}

#[test]
fn machine_is_blamed_only_if_all_bad_links_involve_it() {
    let first_cause = |bad_links: &[_], late_percent| {
        findings_for_links(bad_links, late_percent)
            .current
            .remove(0)
            .cause
    };
    assert!(findings_for_links(&[], 0).current.is_empty());
    assert!(first_cause(&[(1, 3), (2, 3)], 0).starts_with("The network connection of n3"));
    assert!(first_cause(&[(1, 3), (2, 3)], 60).starts_with("n3 answers late"));
    assert!(first_cause(&[(1, 3)], 0).starts_with("Packets between n1 and n3"));
    assert!(first_cause(&[(1, 3), (2, 3), (1, 2)], 0).contains("no machine in common"));
}

#[test]
fn drains_crashes_and_disk_damage_are_reported_without_an_alarm() {
    let member = json!({ "name": "n2", "state": "up", "serving": "draining", "drain": { "reason": "a new disk" } });
    let crash = json!({ "at": "today", "name": "n3", "kind": "signal", "reason": "SIGSEGV" });
    let mut entries =
        vec![json!({ "kind": "alarm_cleared", "code": "files_gone", "text": "it lost its files" })];
    entries.extend(vec![
        json!({ "kind": "alarm_cleared", "code": "member_down", "text": "down" });
        20
    ]);
    let findings = Findings::of(
        &[
            ("members", json!({ "members": [member] })),
            ("crashes", json!({ "crashes": [crash, crash] })),
            ("log", json!({ "lines": [{ "name": "n1", "target": "ringfort::node::open", "fields": { "kept_as": "marks.damaged" }, "message": "a copy was damaged" }] })),
            ("timeline", json!({ "entries": entries })),
        ]
        .into(),
    );
    for expected_text in [
        "n1 found damage",
        "somebody drained it: a new disk",
        "n3 went down, 2 times: SIGSEGV",
        "this report has no stack",
    ] {
        assert!(
            findings.to_string().contains(expected_text),
            "no {expected_text} in {findings}"
        );
    }
    assert_eq!(findings.cleared_alarms, [": down", ": it lost its files"]);
}

#[test]
fn damage_is_detected_only_in_log_lines_of_modules_that_open_files() {
    for (target, expected_count) in [
        ("ringfort::node::open::damaged_files", 1),
        ("ringfort::features::sinks", 0),
    ] {
        let line = json!({ "name": "n1", "target": target, "fields": { "kept_as": "marks.damaged" }, "message": "damaged marks are set aside" });
        assert_eq!(
            Findings::of(&[("log", json!({ "lines": [line] }))].into())
                .past_events
                .len(),
            expected_count,
            "{target}"
        );
    }
}

#[test]
fn few_late_pings_among_busy_machines_are_blamed_on_load() {
    let machine = |from_node: u64| {
        let peer = json!({ "node": 1, "name": "n1", "pings": 120, "pings_late": 5 });
        json!({ "node": from_node, "name": format!("n{from_node}"), "peers": [peer] })
    };
    let members =
        ["n1", "n2", "n3"].map(|name| json!({ "name": name, "figures": { "load": 100 } }));
    let documents = [
        ("machines", json!({ "machines": [machine(2), machine(3)] })),
        ("members", json!({ "members": members })),
    ];
    let findings = Findings::of(&documents.into()).to_string();
    assert!(findings.contains("are fully used"), "{findings}");
    assert!(!findings.contains("cable"), "{findings}");
}

#[test]
fn watchdog_crash_shows_the_ringfort_frames_of_the_hung_thread() {
    let backtrace = [
        "0: syscall",
        "1: ringfort::store::flush",
        "thread pulse:",
        "0: ringfort::base::pulse",
    ];
    let crashes =
        json!({ "crashes": [{ "kind": "watchdog", "thread": "worker", "backtrace": backtrace }] });
    let findings = Findings::of(&[("crashes", crashes)].into());
    assert_eq!(
        findings.past_events[0].evidence,
        ["Stack: 1: ringfort::store::flush", "Thread: worker"]
    );
}

#[test]
fn unknown_impact_counts_as_a_problem_and_unknown_resource_kinds_are_skipped() {
    let findings_for_change =
        |change| Findings::of(&[("outcomes", json!({ "changes": [change] }))].into());
    let resources =
        json!([{ "kind": "later", "object": "a" }, { "kind": "bucket", "object": "b" }]);

    let from_newer_release =
        findings_for_change(json!({ "impact": "later", "resources": resources }));
    assert_eq!(
        (
            from_newer_release.current.len(),
            from_newer_release.trends.len()
        ),
        (1, 0)
    );
    assert_eq!(
        Vec::from_iter(
            from_newer_release.current[0]
                .resources
                .iter()
                .map(|resource| &resource.name)
        ),
        ["b"]
    );

    let from_older_release = findings_for_change(json!({ "change": "rose" }));
    assert_eq!(
        (
            from_older_release.current.len(),
            from_older_release.trends.len()
        ),
        (0, 1)
    );
}

#[test]
fn server_failure_explains_an_app_alarm_if_server_and_app_errors_ended_together() {
    let export = json!({ "kind": "export", "object": "invoice" });
    let findings_for_ages = |server_age_s: u64, export_age_s: u64| {
        let server_resources = json!([{ "kind": "server", "object": "erp" }, export]);
        let errors = json!([
            { "resources": server_resources, "reason": "status 401", "count": 90, "age_s": server_age_s },
            { "resources": [export], "reason": "invoice threw", "count": 90, "age_s": export_age_s },
        ]);
        let alarm = json!({ "code": "app_failing", "cause": "The app fails.", "facts": { "resources": [export] } });
        let documents = [
            ("alarms", json!({ "alarms": [{ "alarm": alarm }] })),
            ("outcomes", json!({ "errors": errors })),
        ];
        Findings::of(&documents.into()).current
    };

    let merged_findings = findings_for_ages(240, 238);
    assert!(merged_findings.len() == 1, "{merged_findings:?}");
    assert!(
        merged_findings[0]
            .cause
            .starts_with("Calls to server `erp` have failed 90 times"),
        "{merged_findings:?}"
    );
    assert_eq!(merged_findings[0].consequences, ["The app fails."]);
    assert_eq!(
        findings_for_ages(240, 1)[0].cause,
        "The app fails.",
        "it goes on failing without the server"
    );
}

#[test]
fn app_alarm_is_linked_only_to_a_redeployment_just_before_it() {
    let count_linked_changes = |version_count: usize, deployed_at: &str| {
        let facts = json!({ "action": "deploy", "resources": [{ "kind": "app", "object": "" }] });
        let alarm = json!({ "code": "app_alarm", "since": "2027-01-03T08:05:45Z" });
        let documents = [
            ("alarms", json!({ "alarms": [{ "alarm": alarm }] })),
            (
                "app",
                json!({ "app": { "versions": vec![json!({}); version_count] } }),
            ),
            (
                "timeline",
                json!({ "entries": [{ "at": deployed_at, "text": "deploys", "facts": facts }] }),
            ),
        ];
        Findings::of(&documents.into()).current[0]
            .linked_changes
            .len()
    };
    assert_eq!(count_linked_changes(2, "2027-01-03T08:05:38Z"), 1);
    assert_eq!(
        (
            count_linked_changes(1, "2027-01-03T08:05:38Z"),
            count_linked_changes(2, "2027-01-03T08:00:00Z")
        ),
        (0, 0)
    );
}

#[test]
fn lost_quorum_is_listed_before_other_failures() {
    let alarms = [
        json!({ "alarm": { "code": "member_vanished", "node": 2, "cause": "2 vanished" } }),
        json!({ "alarm": { "code": "no_quorum", "cause": "no quorum", "follows_from": "member_vanished" } }),
    ];
    let changes = [json!({ "impact": "work_fails", "text": "A server fails." })];
    let documents = [
        ("alarms", json!({ "alarms": alarms })),
        ("outcomes", json!({ "changes": changes })),
    ];
    assert_eq!(
        Findings::of(&documents.into()).current[0].cause,
        "2 vanished"
    );
}

#[test]
fn a_missing_secret_and_a_rejected_delivery_are_evidence() {
    let refused_calls =
        json!({ "impact": "work_fails", "kind": "server", "object": "erp", "detail": "401" });
    let rejected_series =
        json!({ "kind": "sink", "object": "sales", "result": "rejected", "last": "noon" });
    let sink = json!({ "kind": "sink", "object": "sales" });
    let parked_alarm = json!({ "code": "sink_parked", "since": "2027-01-03T08:05:45Z", "facts": { "resources": [sink] } });
    let documents = [
        (
            "outcomes",
            json!({ "changes": [refused_calls], "series": [rejected_series] }),
        ),
        (
            "app",
            json!({ "app": { "servers": [{ "name": "erp", "has_secret": false }] } }),
        ),
        ("alarms", json!({ "alarms": [{ "alarm": parked_alarm }] })),
    ];

    let findings = Findings::of(&documents.into()).current;
    assert_eq!(findings[0].evidence, ["No secret is set for this server."]);
    assert_eq!(
        findings[1].evidence,
        ["The receiver has rejected changes, most recently at about noon."]
    );
}

#[test]
fn read_misses_after_a_failed_import_are_listed_under_the_import_alarm() {
    let findings_for_misses = |bucket: &str, since: &str| {
        let misses = json!({ "kind": "bucket", "object": bucket, "activity": "reads", "result": "no_such_key",
            "token": "t", "detail": "", "measure": "count", "change": "began", "text": "Reads miss.", "since": since });
        let facts = json!({ "resources": [{ "kind": "source", "object": "list" }] });
        let alarm =
            json!({ "code": "source_failed", "since": "2027-01-03T08:00:00.000Z", "facts": facts });
        let documents = [
            ("outcomes", json!({ "changes": [misses] })),
            (
                "sources",
                json!({ "sources": [{ "name": "list", "bucket": "cards" }] }),
            ),
            ("alarms", json!({ "alarms": [{ "alarm": alarm }] })),
        ];
        Findings::of(&documents.into())
    };

    let after_failure = findings_for_misses("cards", "2027-01-03T08:00:30.000Z");
    assert_eq!(
        (
            after_failure.current[0].concurrent_changes.as_slice(),
            after_failure.trends.len()
        ),
        (&["Reads miss.".to_owned()][..], 0)
    );
    assert_eq!(
        findings_for_misses("cards", "2027-01-03T07:00:00.000Z")
            .trends
            .len(),
        1
    );
    assert_eq!(
        findings_for_misses("other", "2027-01-03T08:00:30.000Z")
            .trends
            .len(),
        1
    );
}

#[test]
fn refusals_are_not_blamed_on_a_change_if_requests_succeeded_long_after_it() {
    let count_linked_changes = |changed_at: &str, last_success: &str| {
        let fleet = json!([{ "kind": "fleet", "object": "tills" }]);
        let alarm = json!({ "code": "access_refused", "since": "2027-01-03T08:10:00Z", "facts": { "resources": fleet } });
        let facts = json!({ "action": "change_rights", "resources": fleet });
        let successful_series = json!({
            "activity": "calls of the app", "kind": "", "object": "", "token": "fleet:tills", "result": "ok",
            "detail": "", "measure": "count", "last": format!("2027-01-03T{last_success}Z"),
        });
        let documents = [
            ("alarms", json!({ "alarms": [{ "alarm": alarm }] })),
            ("outcomes", json!({ "series": [successful_series] })),
            (
                "timeline",
                json!({ "entries": [{ "at": format!("2027-01-03T{changed_at}Z"), "text": "", "facts": facts }] }),
            ),
        ];
        Findings::of(&documents.into()).current[0]
            .linked_changes
            .len()
    };

    assert_eq!(count_linked_changes("08:00:00", "08:12:00"), 0);
    assert_eq!(
        count_linked_changes("08:09:40", "08:12:00"),
        1,
        "other devices may go on working"
    );
    assert_eq!(
        count_linked_changes("08:00:00", "07:59:00"),
        1,
        "a rare caller notices it late"
    );
}

#[test]
fn bucket_removed_from_a_sink_is_reported_while_it_gets_writes() {
    let trend_causes = |sink_buckets: &[&str], writes_per_minute: f64| {
        let resources = [("sink", "erp"), ("bucket", "a"), ("bucket", "b")];
        let resources = resources.map(|(kind, name)| json!({ "kind": kind, "object": name }));
        let series = json!({ "activity": "writes", "object": "b", "result": "ok", "last_minute": writes_per_minute });
        let documents = [
            (
                "sinks",
                json!({ "sinks": [{ "name": "erp", "bucket": sink_buckets }] }),
            ),
            ("outcomes", json!({ "series": [series] })),
            (
                "timeline",
                json!({ "entries": [{ "facts": { "action": "change", "resources": resources } }] }),
            ),
        ];
        Vec::from_iter(
            Findings::of(&documents.into())
                .trends
                .into_iter()
                .map(|finding| finding.cause),
        )
    };

    let expected =
        "Changes of bucket `b` no longer reach sink `erp`, although the bucket is still written.";
    assert_eq!(trend_causes(&["a"], 3.0), [expected]);
    assert!(trend_causes(&["a", "b"], 3.0).is_empty());
    assert!(trend_causes(&["a"], 0.0).is_empty());
}
