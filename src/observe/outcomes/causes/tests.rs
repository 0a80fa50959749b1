//! A made-up site: a handler that reads a document and puts jobs, and a worker that calls a server.

use super::{Cause, find};
use crate::outcomes::dependencies::Dependencies;
use crate::outcomes::history::{History, Merged};
use crate::outcomes::traffic::Traffic;
use crate::outcomes::{
    APP_CALLS, EXPORT, JOB_TAKES, JOB_TRIES, Measure, OK, READS, SERVER, Series, WAITING,
};
use ringfort_proto::resource::Resource;
use ringfort_proto::resource::ResourceKind::{Bucket, Document, Export, Server, Task};

/// A series, its count in one step, and the milliseconds of each call.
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
    let fills = [(Export.named("fetch"), Bucket.named("invoices"))];
    Dependencies {
        uses: uses.into(),
        fills: fills.into(),
        ..Dependencies::default()
    }
}

fn series(activity: &str, object: (&str, &str), token: &str, result: &str) -> Series {
    let (result, detail) = result.split_once(' ').unwrap_or((result, ""));
    Series {
        token: token.into(),
        detail: detail.into(),
        ..Series::new(activity, object, result, Measure::Count)
    }
}

fn app_call(result: &str) -> Series {
    series(APP_CALLS, ("", ""), "fleet:tills", result)
}

fn server_call(server: &str, result: &str) -> Series {
    series("outgoing calls", (SERVER, server), "", result)
}

fn price_read(result: &str) -> Series {
    series(READS, ("bucket", "prices"), "app:shop", result)
}

fn handler(works: bool, count: u64) -> Vec<Sample> {
    let [call, run] = if works {
        [OK, OK]
    } else {
        ["app_failed", "failed"]
    };
    let run = series("handler calls", (EXPORT, "fetch"), "", run);
    vec![(app_call(call), count, 2), (run, count, 2)]
}

fn worker(response: &str, ms: u64) -> Vec<Sample> {
    let result = if response == OK { OK } else { "failed" };
    vec![
        (server_call("erp", response), 10, ms),
        (series("job runs", (EXPORT, "invoice"), "", result), 10, ms),
        (series(JOB_TRIES, ("queue", "invoices"), "", result), 10, 0),
    ]
}

fn backlog(jobs: u64) -> Vec<Sample> {
    vec![(
        Series::new(
            "jobs",
            ("queue", "invoices"),
            WAITING,
            Measure::ClusterLevel,
        ),
        jobs,
        0,
    )]
}

fn causes(steps: u64, site: impl Fn(u64) -> Vec<Vec<Sample>>) -> Vec<Cause> {
    find(&traffic(steps, site), &dependencies())
}

fn traffic(steps: u64, site: impl Fn(u64) -> Vec<Vec<Sample>>) -> Traffic {
    let (mut counts, mut times) = (History::default(), History::default());
    for step in 0..steps {
        let samples = site(step).concat();
        counts.add(
            8640 + step,
            samples
                .iter()
                .map(|(series, count, _)| (series.clone(), *count)),
        );
        times.add(
            8640 + step,
            samples
                .into_iter()
                .map(|(series, count, ms)| (series, count * ms)),
        );
    }
    Traffic {
        counts: Merged::of(&[counts]),
        times: Merged::of(&[times]),
        timed_s: u64::MAX,
    }
}

fn leads(causes: &[Cause]) -> Vec<&str> {
    causes
        .iter()
        .map(|cause| cause.lead.text.as_str())
        .collect()
}

#[track_caller]
fn assert_no_cause(steps: u64, site: impl Fn(u64) -> Vec<Vec<Sample>>) {
    assert_eq!(leads(&causes(steps, site)), [""; 0]);
}

#[test]
fn a_refusing_server_leads_its_worker_and_its_queue() {
    let found = causes(45, |step| {
        vec![
            handler(true, 10),
            worker(if step < 30 { OK } else { "status 401" }, 5),
            backlog(10 * step.saturating_sub(30)),
        ]
    });
    assert_eq!(
        leads(&found),
        ["Outgoing calls to server `erp` get the status 401: 150 of 150 (100 %)."]
    );
    let effects: Vec<_> = found[0]
        .effects
        .iter()
        .map(|it| it.series.activity.as_str())
        .collect();
    assert_eq!(effects, ["job runs", JOB_TRIES, "jobs"]);
    assert_eq!(
        (found[0].lead.age_s, found[0].lead.uncertainty_s),
        (150, 10)
    );
    assert_eq!(found[0].suspects(&dependencies()), [Server.named("erp")]);
}

#[test]
fn a_failing_handler_is_not_blamed_on_the_server_behind_its_queue() {
    let found = causes(33, |step| {
        vec![
            handler(step < 30, 10),
            worker(if step < 30 { OK } else { "status 503" }, 5),
        ]
    });
    assert_eq!(
        Vec::from_iter(found.iter().map(|it| it.lead.series.object.as_str())),
        ["fetch", "erp"]
    );
    let suspects = found[0].suspects(&dependencies());
    assert!(suspects.contains(&Document.named("tariff")));
    assert!(!suspects.contains(&Server.named("erp")));
}

#[test]
fn a_slow_server_leads_a_backlog_that_builds_up_later() {
    let found = causes(70, |step| {
        vec![
            worker(OK, if step < 30 { 20 } else { 6000 }),
            backlog(10 * step.saturating_sub(50)),
        ]
    });
    assert_eq!(
        leads(&found),
        [
            "Outgoing calls to server `erp` are slow: they take 6.0 s on average, and took 20 ms before."
        ]
    );
    assert_eq!(found[0].effects.len(), 2);
    assert!(
        causes(70, |_| vec![worker(OK, 6000)]).is_empty(),
        "it has always been so, and harms nobody"
    );
}

#[test]
fn a_missing_key_leads_only_if_it_began_with_the_failure() {
    let site = |missing_from| {
        causes(63, move |step| {
            let read = |result| (price_read(result), 5, 1);
            vec![
                handler(step < 60, 10),
                vec![
                    read(OK),
                    read(if step < missing_from {
                        OK
                    } else {
                        "no_such_key"
                    }),
                ],
            ]
        })
    };
    assert_eq!(site(60)[0].lead.series.object, "prices");
    assert_eq!(site(0)[0].lead.series.object, "fetch");
}

#[test]
fn a_missing_key_leads_a_status_of_the_app_and_implicates_the_task_of_its_bucket() {
    let found = causes(50, |step| {
        let [call, read] = if step < 30 {
            [OK, OK]
        } else {
            ["status 503", "no_such_key"]
        };
        vec![vec![
            (app_call(call), 10, 2),
            (price_read(read), 10, 1),
            (
                series("deliveries", ("sink", "erp"), "", OK),
                if step < 30 { 10 } else { 0 },
                0,
            ),
        ]]
    });
    assert_eq!(
        (found.len(), found[0].lead.series.object.as_str()),
        (1, "prices"),
        "{:?}",
        leads(&found)
    );

    let mut with_task = dependencies();
    with_task.uses.extend([
        (Task.named("load"), Export.named("load")),
        (Export.named("load"), Bucket.named("prices")),
    ]);
    assert!(found[0].suspects(&with_task).contains(&Task.named("load")));
}

#[test]
fn a_dependency_that_its_caller_has_survived_is_not_blamed_for_a_later_failure() {
    let mut uses_server = dependencies();
    uses_server
        .uses
        .insert((Export.named("fetch"), Server.named("weather")));
    let traffic = traffic(40, |step| {
        let weather = server_call("weather", if step < 30 { OK } else { "status 503" });
        let read = price_read(if step < 34 { OK } else { "no_quorum" });
        vec![handler(step < 34, 10), vec![(weather, 5, 1), (read, 10, 1)]]
    });

    let found = find(&traffic, &uses_server);
    let leads = Vec::from_iter(
        found
            .iter()
            .map(|it| (it.lead.series.object.as_str(), it.effects.len())),
    );
    assert_eq!(leads, [("prices", 2), ("weather", 0)]);
}

#[test]
fn a_failure_that_is_over_is_no_change_of_rate() {
    assert_no_cause(52, |step| vec![handler(!(30..50).contains(&step), 50)]);
}

#[test]
fn a_backlog_that_has_drained_is_no_finding() {
    let site = |steps| {
        causes(steps, |step| {
            vec![backlog(if (30..50).contains(&step) {
                10 * (step - 29)
            } else {
                0
            })]
        })
    };
    assert_eq!((site(50).len(), site(51).len()), (1, 0));
}

#[test]
fn a_steady_few_failed_tries_of_jobs_are_routine() {
    let tries = |result, count| {
        (
            series(JOB_TRIES, ("queue", "invoices"), "", result),
            count,
            0,
        )
    };
    let site = |failed| {
        causes(60, move |_| {
            vec![vec![tries(OK, 12), tries("failed", failed)]]
        })
    };
    assert_eq!((site(1).len(), site(6).len()), (0, 1));
}

#[test]
fn a_failing_server_leads_the_keys_that_its_caller_no_longer_renews() {
    let mut site = dependencies();
    site.uses.extend(
        [Server.named("pricing"), Bucket.named("prices")].map(|it| (Export.named("load"), it)),
    );
    site.fills
        .insert((Export.named("load"), Bucket.named("prices")));
    let traffic = traffic(60, |step| {
        let [call, run] = if step < 30 {
            [OK, OK]
        } else {
            ["server_unfinished", "failed"]
        };
        let samples = vec![
            (server_call("pricing", call), 1, 5),
            (series("task runs", (EXPORT, "load"), "", run), 1, 5),
            (
                price_read(if step < 33 { OK } else { "no_such_key" }),
                10,
                1,
            ),
        ];
        vec![samples, handler(step < 33, 10)]
    });

    let found = find(&traffic, &site);
    assert_eq!(
        (found.len(), found[0].lead.series.object.as_str()),
        (1, "pricing"),
        "{:?}",
        leads(&found)
    );
}

#[test]
fn rejected_content_implicates_the_documents_of_the_jobs_producer() {
    let suspects = |status| {
        let found = causes(45, |step| {
            vec![worker(if step < 30 { OK } else { status }, 5)]
        });
        found[0].suspects(&dependencies())
    };
    assert!(suspects("status 422").contains(&Document.named("tariff")));
    assert!(!suspects("status 503").contains(&Document.named("tariff")));
}

#[test]
fn a_repair_is_no_slowdown() {
    let site = |step| {
        vec![if step < 3 {
            worker("server_unavailable", 1)
        } else {
            worker(OK, 400)
        }]
    };
    assert_no_cause(15, site);
}

#[test]
fn a_failure_that_is_brief_rare_or_over_is_no_finding() {
    assert_no_cause(31, |step| vec![handler(step < 30, 10)]);
    assert_no_cause(35, |step| vec![handler(!(30..34).contains(&step), 10)]);
    assert_no_cause(90, |_| vec![handler(true, 100), handler(false, 1)]);
    assert_no_cause(90, |step| vec![handler(step % 29 != 2, 1)]);
}

#[test]
fn a_rare_failure_ends_after_a_few_successes() {
    let call = |result| vec![vec![(server_call("erp", result), 1, 5)]];
    let site = |steps| {
        causes(steps, |step| {
            call(if step < 20 && step % 2 == 1 {
                "status 503"
            } else {
                OK
            })
        })
    };
    assert_eq!((site(20).len(), site(29).len()), (1, 0));
}

#[test]
fn a_failure_dates_from_its_own_start_despite_earlier_ones() {
    let found = causes(64, |step| {
        vec![
            handler(step < 60 && !(10..30).contains(&step), 50),
            handler(false, 1),
        ]
    });
    assert_eq!(found[0].lead.age_s, 40);
}

#[test]
fn a_rare_call_may_have_broken_at_any_time_since_its_last_success() {
    let found = causes(100, |step| {
        vec![handler(step < 75, u64::from(step % 6 == 0))]
    });
    assert_eq!(
        (found[0].lead.age_s, found[0].lead.uncertainty_s),
        (220, 60)
    );
}

#[test]
fn workers_that_have_left_lead_their_backlog() {
    let found = causes(50, |step| {
        let takes = (
            series(JOB_TAKES, ("queue", "invoices"), "office", OK),
            if step < 30 { 10 } else { 0 },
            1,
        );
        vec![vec![takes], backlog(10 * step.saturating_sub(30))]
    });
    assert_eq!(
        (found.len(), found[0].lead.change, found[0].effects.len()),
        (1, "stopped", 1)
    );
}

#[test]
fn occasional_typos_are_no_lasting_failure() {
    let typo = |step| {
        (
            series("requests", ("", ""), "admin", "no_such_path"),
            u64::from(step % 360 == 0),
            0,
        )
    };
    assert_no_cause(6 * 360 + 2, |step| vec![vec![typo(step)]]);
}

#[test]
fn the_first_stage_of_work_that_has_stopped_leads_the_later_ones() {
    let found = causes(45, |step| {
        let count = if step < 30 { 10 } else { 0 };
        let work = [
            series(JOB_TAKES, ("queue", "receipts"), "printer", OK),
            series("deliveries", ("sink", "warehouse"), "", OK),
            series("new jobs", ("queue", "receipts"), "", OK),
            series("method calls", (EXPORT, "Till.sell"), "", OK),
        ];
        vec![
            handler(true, 10),
            work.map(|series| (series, count, 1)).into(),
        ]
    });
    assert_eq!(
        leads(&found),
        ["Successful method calls of export `Till.sell` have stopped. There were 60 a minute."]
    );
    assert_eq!(found[0].beside.len(), 3);
}

#[test]
fn a_second_worker_that_takes_half_of_the_jobs_is_reported() {
    let found = causes(45, |step| {
        let takes = |token, count| {
            (
                series(JOB_TAKES, ("queue", "receipts"), token, OK),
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
        leads(&found),
        [
            "Successful takes of jobs in queue `receipts` by token `printer` fell from 120 to 60 a minute."
        ]
    );
}

#[test]
fn only_a_server_that_cannot_be_reached_implicates_the_settings_for_calls() {
    for (response, is_suspect) in [("server_unavailable", true), ("status 500", false)] {
        let found = causes(45, |step| {
            vec![worker(if step < 30 { OK } else { response }, 5)]
        });
        assert_eq!(
            found[0]
                .suspects(&dependencies())
                .contains(&Resource::CALL_SETTINGS),
            is_suspect,
            "{response}"
        );
    }
}

#[test]
fn a_document_that_is_fetched_less_because_devices_are_blocked_is_no_suspect() {
    let found = causes(45, |step| {
        let served = if step < 30 { 20 } else { 5 };
        vec![
            handler(true, served),
            vec![(app_call("device_blocked"), 20 - served, 1)],
            vec![(
                series("fetches", ("document", "tariff"), "app:shop", OK),
                served,
                1,
            )],
        ]
    });
    assert!(
        found[0]
            .beside
            .iter()
            .any(|it| it.series.object == "tariff"),
        "{found:?}"
    );
    assert!(
        !found[0]
            .suspects(&dependencies())
            .contains(&Document.named("tariff"))
    );
}

#[test]
fn a_complete_outage_counts_no_successes_from_before_it() {
    let found = causes(36, |step| match step {
        ..30 => vec![worker(OK, 5)],
        30 => vec![worker(OK, 5), worker("status 401", 5)],
        _ => vec![worker("status 401", 5)],
    });
    assert_eq!(
        leads(&found),
        ["Outgoing calls to server `erp` get the status 401: 60 of 60 (100 %)."]
    );
}
