//! Tests how symptoms are grouped by cause, using a simulated app. The app's HTTP handler (`fetch`)
//! reads a document and a bucket, and enqueues jobs. The queue's worker (`invoice`) handles each
//! job by calling an external server. Time advances in sampling steps of ten seconds.

use super::{SymptomGroup, group_symptoms};
use crate::outcomes::dependencies::Dependencies;
use crate::outcomes::history::{History, MergedHistory};
use crate::outcomes::traffic::Traffic;
use crate::outcomes::trends::ChangeKind;
use crate::outcomes::{
    APP_CALLS, JOB_ATTEMPTS, JOB_TAKES, Measure, READS, Series, SeriesKind, SeriesResult,
};
use ringfort_proto::resource::Resource;
use ringfort_proto::resource::ResourceKind::{Bucket, Document, Export, Server, Task};

/// A series, its count in one sampling step, and the duration of each call in milliseconds.
type Sample = (Series, u64, u64);

fn dependencies() -> Dependencies {
    let uses = [
        (Resource::APP, Export.named("fetch")),
        (Export.named("fetch"), Document.named("tariff")),
        (Export.named("fetch"), Bucket.named("prices")),
        (Export.named("fetch"), Bucket.named("invoices")),
        (Bucket.named("invoices"), Export.named("invoice")),
        (Export.named("invoice"), Server.named("erp")),
    ];
    let write_only_uses = [(Export.named("fetch"), Bucket.named("invoices"))];
    Dependencies {
        uses: uses.into(),
        write_only_uses: write_only_uses.into(),
        ..Dependencies::default()
    }
}

const OK: &str = "ok";

/// Builds a time series that counts the `activity` events with one result. `result` is the result's
/// name, optionally followed by a space and a detail, as in `status 503`.
fn series(activity: &str, object: (SeriesKind, &str), token: &str, result: &str) -> Series {
    let (result, detail) = result.split_once(' ').unwrap_or((result, ""));
    Series {
        token: token.into(),
        detail: detail.into(),
        ..Series::new(
            activity,
            object,
            SeriesResult::from_name(result),
            Measure::Count,
        )
    }
}

fn app_call(result: &str) -> Series {
    series(APP_CALLS, (SeriesKind::None, ""), "fleet:tills", result)
}

fn server_call(server: &str, result: &str) -> Series {
    series("outgoing calls", (SeriesKind::Server, server), "", result)
}

fn price_read(result: &str) -> Series {
    series(READS, (SeriesKind::Bucket, "prices"), "app:shop", result)
}

fn handler_samples(succeeds: bool, count: u64) -> Vec<Sample> {
    let [call_result, run_result] = if succeeds {
        [OK, OK]
    } else {
        ["app_failed", "failed"]
    };
    let handler_call = series(
        "handler calls",
        (SeriesKind::Export, "fetch"),
        "",
        run_result,
    );
    vec![(app_call(call_result), count, 2), (handler_call, count, 2)]
}

fn worker_samples(response: &str, duration_ms: u64) -> Vec<Sample> {
    let result = if response == OK { OK } else { "failed" };
    vec![
        (server_call("erp", response), 10, duration_ms),
        (
            series("job runs", (SeriesKind::Export, "invoice"), "", result),
            10,
            duration_ms,
        ),
        (
            series(JOB_ATTEMPTS, (SeriesKind::Queue, "invoices"), "", result),
            10,
            0,
        ),
    ]
}

fn backlog_samples(job_count: u64) -> Vec<Sample> {
    vec![(
        Series::new(
            "jobs",
            (SeriesKind::Queue, "invoices"),
            SeriesResult::Waiting,
            Measure::ClusterLevel,
        ),
        job_count,
        0,
    )]
}

fn simulated_groups(
    step_count: u64,
    samples_at_step: impl Fn(u64) -> Vec<Vec<Sample>>,
) -> Vec<SymptomGroup> {
    group_symptoms(&traffic(step_count, samples_at_step), &dependencies())
}

fn traffic(step_count: u64, samples_at_step: impl Fn(u64) -> Vec<Vec<Sample>>) -> Traffic {
    let (mut counts, mut durations) = (History::default(), History::default());
    for step in 0..step_count {
        let samples = samples_at_step(step).concat();
        counts.record_step(
            8640 + step,
            samples
                .iter()
                .map(|(series, count, _)| (series.clone(), *count)),
        );
        durations.record_step(
            8640 + step,
            samples
                .into_iter()
                .map(|(series, count, duration_ms)| (series, count * duration_ms)),
        );
    }
    Traffic {
        counts: MergedHistory::from_histories(&[counts]),
        durations: MergedHistory::from_histories(&[durations]),
        durations_covered_s: u64::MAX,
    }
}

/// The text of each group's lead: the symptom that is closest to the cause.
fn lead_texts(groups: &[SymptomGroup]) -> Vec<&str> {
    groups
        .iter()
        .map(|group| group.lead.text.as_str())
        .collect()
}

#[track_caller]
fn assert_no_symptoms(step_count: u64, samples_at_step: impl Fn(u64) -> Vec<Vec<Sample>>) {
    assert_eq!(
        lead_texts(&simulated_groups(step_count, samples_at_step)),
        [""; 0]
    );
}

#[test]
fn a_server_that_returns_401_is_the_cause_of_failed_jobs_and_their_backlog() {
    let groups = simulated_groups(45, |step| {
        vec![
            handler_samples(true, 10),
            worker_samples(if step < 30 { OK } else { "status 401" }, 5),
            backlog_samples(10 * step.saturating_sub(30)),
        ]
    });
    assert_eq!(
        lead_texts(&groups),
        ["Outgoing calls to server `erp` get the status 401: 150 of 150 (100 %)."]
    );
    let effects: Vec<_> = groups[0]
        .effects
        .iter()
        .map(|effect| effect.series.activity.as_str())
        .collect();
    assert_eq!(effects, ["job runs", JOB_ATTEMPTS, "jobs"]);
    assert_eq!(
        (groups[0].lead.age_s, groups[0].lead.uncertainty_s),
        (150, 10)
    );
    assert_eq!(
        groups[0].suspected_resources(&dependencies()),
        [Server.named("erp")]
    );
}

#[test]
fn a_failing_handler_is_not_blamed_on_the_server_behind_its_queue() {
    let groups = simulated_groups(33, |step| {
        vec![
            handler_samples(step < 30, 10),
            worker_samples(if step < 30 { OK } else { "status 503" }, 5),
        ]
    });
    assert_eq!(
        Vec::from_iter(groups.iter().map(|group| group.lead.series.object.as_str())),
        ["fetch", "erp"]
    );
    let suspects = groups[0].suspected_resources(&dependencies());
    assert!(suspects.contains(&Document.named("tariff")));
    assert!(!suspects.contains(&Server.named("erp")));
}

#[test]
fn a_slow_server_is_the_cause_of_a_backlog_that_builds_up_later() {
    let groups = simulated_groups(70, |step| {
        vec![
            worker_samples(OK, if step < 30 { 20 } else { 6000 }),
            backlog_samples(10 * step.saturating_sub(50)),
        ]
    });
    assert_eq!(
        lead_texts(&groups),
        [
            "Outgoing calls to server `erp` are slow: they take 6.0 s on average, and took 20 ms before."
        ]
    );
    assert_eq!(groups[0].effects.len(), 2);
    assert!(
        simulated_groups(70, |_| vec![worker_samples(OK, 6000)]).is_empty(),
        "it has always been so, and harms nobody"
    );
}

#[test]
fn a_missing_key_is_the_cause_only_if_it_began_with_the_failure() {
    let groups_with = |missing_from_step| {
        simulated_groups(63, move |step| {
            let read = |result| (price_read(result), 5, 1);
            vec![
                handler_samples(step < 60, 10),
                vec![
                    read(OK),
                    read(if step < missing_from_step {
                        OK
                    } else {
                        "no_such_key"
                    }),
                ],
            ]
        })
    };
    assert_eq!(groups_with(60)[0].lead.series.object, "prices");
    assert_eq!(groups_with(0)[0].lead.series.object, "fetch");
}

#[test]
fn a_missing_key_explains_an_error_status_and_implicates_the_task_of_its_bucket() {
    let groups = simulated_groups(50, |step| {
        let [call_result, read_result] = if step < 30 {
            [OK, OK]
        } else {
            ["status 503", "no_such_key"]
        };
        vec![vec![
            (app_call(call_result), 10, 2),
            (price_read(read_result), 10, 1),
            (
                series("deliveries", (SeriesKind::Sink, "erp"), "", OK),
                if step < 30 { 10 } else { 0 },
                0,
            ),
        ]]
    });
    assert_eq!(
        (groups.len(), groups[0].lead.series.object.as_str()),
        (1, "prices"),
        "{:?}",
        lead_texts(&groups)
    );

    let mut graph_with_task = dependencies();
    graph_with_task.uses.extend([
        (Task.named("load"), Export.named("load")),
        (Export.named("load"), Bucket.named("prices")),
    ]);
    assert!(
        groups[0]
            .suspected_resources(&graph_with_task)
            .contains(&Task.named("load"))
    );
}

#[test]
fn a_failed_dependency_is_not_blamed_if_its_caller_kept_working() {
    let mut graph_with_server = dependencies();
    graph_with_server
        .uses
        .insert((Export.named("fetch"), Server.named("weather")));
    let traffic = traffic(40, |step| {
        let weather_call = server_call("weather", if step < 30 { OK } else { "status 503" });
        let read = price_read(if step < 34 { OK } else { "no_quorum" });
        vec![
            handler_samples(step < 34, 10),
            vec![(weather_call, 5, 1), (read, 10, 1)],
        ]
    });

    let groups = group_symptoms(&traffic, &graph_with_server);
    let leads = Vec::from_iter(
        groups
            .iter()
            .map(|group| (group.lead.series.object.as_str(), group.effects.len())),
    );
    assert_eq!(leads, [("prices", 2), ("weather", 0)]);
}

#[test]
fn an_ended_failure_is_not_reported_as_a_rate_change() {
    assert_no_symptoms(52, |step| {
        vec![handler_samples(!(30..50).contains(&step), 50)]
    });
}

#[test]
fn a_drained_backlog_is_not_reported() {
    let groups_after = |step_count| {
        simulated_groups(step_count, |step| {
            vec![backlog_samples(if (30..50).contains(&step) {
                10 * (step - 29)
            } else {
                0
            })]
        })
    };
    assert_eq!((groups_after(50).len(), groups_after(51).len()), (1, 0));
}

#[test]
fn a_low_steady_share_of_failed_job_attempts_is_not_reported() {
    let attempts = |result, count| {
        (
            series(JOB_ATTEMPTS, (SeriesKind::Queue, "invoices"), "", result),
            count,
            0,
        )
    };
    let groups_with = |failed_count| {
        simulated_groups(60, move |_| {
            vec![vec![attempts(OK, 12), attempts("failed", failed_count)]]
        })
    };
    assert_eq!((groups_with(1).len(), groups_with(6).len()), (0, 1));
}

#[test]
fn a_failing_server_explains_missing_keys_that_its_caller_no_longer_refreshes() {
    let mut graph = dependencies();
    graph.uses.extend(
        [Server.named("pricing"), Bucket.named("prices")].map(|used| (Export.named("load"), used)),
    );
    graph
        .write_only_uses
        .insert((Export.named("load"), Bucket.named("prices")));
    let traffic = traffic(60, |step| {
        let [call_result, run_result] = if step < 30 {
            [OK, OK]
        } else {
            ["server_unfinished", "failed"]
        };
        let samples = vec![
            (server_call("pricing", call_result), 1, 5),
            (
                series("task runs", (SeriesKind::Export, "load"), "", run_result),
                1,
                5,
            ),
            (
                price_read(if step < 33 { OK } else { "no_such_key" }),
                10,
                1,
            ),
        ];
        vec![samples, handler_samples(step < 33, 10)]
    });

    let groups = group_symptoms(&traffic, &graph);
    assert_eq!(
        (groups.len(), groups[0].lead.series.object.as_str()),
        (1, "pricing"),
        "{:?}",
        lead_texts(&groups)
    );
}

#[test]
fn a_422_for_a_job_implicates_the_documents_that_its_producer_reads() {
    let suspects = |status| {
        let groups = simulated_groups(45, |step| {
            vec![worker_samples(if step < 30 { OK } else { status }, 5)]
        });
        groups[0].suspected_resources(&dependencies())
    };
    assert!(suspects("status 422").contains(&Document.named("tariff")));
    assert!(!suspects("status 503").contains(&Document.named("tariff")));
}

#[test]
fn recovery_from_fast_failures_is_not_reported_as_a_slowdown() {
    let samples_at_step = |step| {
        vec![if step < 3 {
            worker_samples("server_unavailable", 1)
        } else {
            worker_samples(OK, 400)
        }]
    };
    assert_no_symptoms(15, samples_at_step);
}

#[test]
fn a_brief_rare_or_ended_failure_is_not_reported() {
    assert_no_symptoms(31, |step| vec![handler_samples(step < 30, 10)]);
    assert_no_symptoms(35, |step| {
        vec![handler_samples(!(30..34).contains(&step), 10)]
    });
    assert_no_symptoms(90, |_| {
        vec![handler_samples(true, 100), handler_samples(false, 1)]
    });
    assert_no_symptoms(90, |step| vec![handler_samples(step % 29 != 2, 1)]);
}

#[test]
fn an_intermittent_failure_ends_after_a_few_successes() {
    let call = |result| vec![vec![(server_call("erp", result), 1, 5)]];
    let groups_after = |step_count| {
        simulated_groups(step_count, |step| {
            call(if step < 20 && step % 2 == 1 {
                "status 503"
            } else {
                OK
            })
        })
    };
    assert_eq!((groups_after(20).len(), groups_after(29).len()), (1, 0));
}

#[test]
fn the_onset_of_a_failure_ignores_earlier_failures() {
    let groups = simulated_groups(64, |step| {
        vec![
            handler_samples(step < 60 && !(10..30).contains(&step), 50),
            handler_samples(false, 1),
        ]
    });
    assert_eq!(groups[0].lead.age_s, 40);
}

#[test]
fn the_onset_uncertainty_of_a_rare_call_reaches_back_to_its_last_success() {
    let groups = simulated_groups(100, |step| {
        vec![handler_samples(step < 75, u64::from(step % 6 == 0))]
    });
    assert_eq!(
        (groups[0].lead.age_s, groups[0].lead.uncertainty_s),
        (220, 60)
    );
}

#[test]
fn stopped_workers_are_the_cause_of_their_backlog() {
    let groups = simulated_groups(50, |step| {
        let takes = (
            series(JOB_TAKES, (SeriesKind::Queue, "invoices"), "office", OK),
            if step < 30 { 10 } else { 0 },
            1,
        );
        vec![vec![takes], backlog_samples(10 * step.saturating_sub(30))]
    });
    assert_eq!(
        (
            groups.len(),
            &groups[0].lead.change,
            groups[0].effects.len()
        ),
        (1, &ChangeKind::Stopped, 1)
    );
}

#[test]
fn occasional_mistyped_paths_are_not_reported_as_a_lasting_failure() {
    let typo_sample = |step| {
        (
            series("requests", (SeriesKind::None, ""), "admin", "no_such_path"),
            u64::from(step % 360 == 0),
            0,
        )
    };
    assert_no_symptoms(6 * 360 + 2, |step| vec![vec![typo_sample(step)]]);
}

#[test]
fn when_several_processing_stages_stop_the_earliest_stage_is_the_cause() {
    let groups = simulated_groups(45, |step| {
        let count = if step < 30 { 10 } else { 0 };
        let stage_series = [
            series(JOB_TAKES, (SeriesKind::Queue, "receipts"), "printer", OK),
            series("deliveries", (SeriesKind::Sink, "warehouse"), "", OK),
            series("new jobs", (SeriesKind::Queue, "receipts"), "", OK),
            series("method calls", (SeriesKind::Export, "Till.sell"), "", OK),
        ];
        vec![
            handler_samples(true, 10),
            stage_series.map(|series| (series, count, 1)).into(),
        ]
    });
    assert_eq!(
        lead_texts(&groups),
        ["Successful method calls of export `Till.sell` have stopped. There were 60 a minute."]
    );
    assert_eq!(groups[0].related.len(), 3);
}

#[test]
fn a_second_worker_that_takes_half_of_the_jobs_is_reported() {
    let groups = simulated_groups(45, |step| {
        let takes = |token, count| {
            (
                series(JOB_TAKES, (SeriesKind::Queue, "receipts"), token, OK),
                count,
                1,
            )
        };
        vec![if step < 30 {
            vec![takes("printer", 20)]
        } else {
            vec![takes("printer", 10), takes("laptop", 10)]
        }]
    });
    assert_eq!(
        lead_texts(&groups),
        [
            "Successful takes of jobs in queue `receipts` by token `printer` fell from 120 to 60 a minute."
        ]
    );
}

#[test]
fn only_an_unreachable_server_implicates_the_outgoing_call_settings() {
    for (response, is_suspect) in [("server_unavailable", true), ("status 500", false)] {
        let groups = simulated_groups(45, |step| {
            vec![worker_samples(if step < 30 { OK } else { response }, 5)]
        });
        assert_eq!(
            groups[0]
                .suspected_resources(&dependencies())
                .contains(&Resource::OUTGOING_CALL_SETTINGS),
            is_suspect,
            "{response}"
        );
    }
}

#[test]
fn a_document_is_not_suspected_if_blocked_devices_reduce_its_fetches() {
    let groups = simulated_groups(45, |step| {
        let served_count = if step < 30 { 20 } else { 5 };
        vec![
            handler_samples(true, served_count),
            vec![(app_call("device_blocked"), 20 - served_count, 1)],
            vec![(
                series("fetches", (SeriesKind::Document, "tariff"), "app:shop", OK),
                served_count,
                1,
            )],
        ]
    });
    assert!(
        groups[0]
            .related
            .iter()
            .any(|trend| trend.series.object == "tariff"),
        "{groups:?}"
    );
    assert!(
        !groups[0]
            .suspected_resources(&dependencies())
            .contains(&Document.named("tariff"))
    );
}

#[test]
fn successes_in_the_first_step_of_a_complete_outage_are_not_counted() {
    let groups = simulated_groups(36, |step| match step {
        ..30 => vec![worker_samples(OK, 5)],
        30 => vec![worker_samples(OK, 5), worker_samples("status 401", 5)],
        _ => vec![worker_samples("status 401", 5)],
    });
    assert_eq!(
        lead_texts(&groups),
        ["Outgoing calls to server `erp` get the status 401: 60 of 60 (100 %)."]
    );
}
