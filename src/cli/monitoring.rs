//! The commands that report how the cluster has been serving its clients: `ringfort outcomes`,
//! `requests`, `refused` and `availability`.

use clap::Subcommand;
use hyper::Method;

use crate::client::Client;
use crate::output;
use crate::output::CommandResult;
use crate::table::{format_cell, print_table, text_or_empty};
use ringfort_admin::access::refusals::table::{RefusalView, RefusalsView};
use ringfort_base::units::{latency, two_unit_duration};
use ringfort_diagnostics::history::availability::{AvailabilityView, OutageView};
use ringfort_diagnostics::history::trends::load::{KeyView, LoadView, PoolView};
use ringfort_diagnostics::history::trends::view::{OutcomesView, SeriesView};
use ringfort_runtime::cluster::queries::Unanswered;
use ringfort_runtime::outcomes::extremes::SlowRequest;

#[derive(Subcommand, Debug)]
pub enum MonitoringCommand {
    /// List refused requests, by error code, token and bucket
    Refused,
    /// Count client requests by result, and show which rates have risen, fallen or dropped to zero
    Outcomes,
    /// Show the slowest requests, the busiest keys, and the usage of each resource limit
    Requests,
    /// Show the share of time in which all data could be read and written
    Availability,
}

pub async fn run(client: &Client, command: &MonitoringCommand, as_json: bool) -> CommandResult {
    match command {
        MonitoringCommand::Refused => show_refused_requests(client, as_json).await,
        MonitoringCommand::Outcomes => show_outcomes(client, as_json).await,
        MonitoringCommand::Requests => show_requests(client, as_json).await,
        MonitoringCommand::Availability => show_availability(client, as_json).await,
    }
}

async fn show_outcomes(client: &Client, as_json: bool) -> CommandResult {
    let response = client.request(Method::GET, "/v1/outcomes").await?;
    output::print_response(&response, as_json, |view: OutcomesView| {
        for change in &view.changes {
            output::line(format_args!(
                "Since about {}: {}",
                format_cell(&change.since),
                format_cell(&change.headline())
            ));
            change
                .errors
                .iter()
                .chain(&change.effects)
                .chain(&change.beside)
                .chain(&change.linked)
                .chain([&change.to_do])
                .filter(|text| !text.is_empty())
                .for_each(|text| output::line(format_args!("  {}", format_cell(text))));
            for event in &change.shortly_before {
                output::line(format_args!("  Shortly before, {}", format_cell(event)));
            }
        }

        match (view.changes.is_empty(), view.caveat.as_str()) {
            (true, _) => output::line(format_args!("There is no lasting change.")),
            (false, "") => {}
            (false, caveat) => output::line(format_args!("Not known: {}", format_cell(caveat))),
        }

        output::line(format_args!(""));
        let series_row = |series: SeriesView| {
            let [minute_mean, hour_mean, day_mean] =
                [series.last_minute, series.last_hour, series.last_day]
                    .map(|mean| series.describe(mean));
            [
                minute_mean,
                hour_mean,
                day_mean,
                series.mean_time(),
                series.text,
            ]
        };
        print_table(
            view.series,
            ["LAST MINUTE", "HOUR", "DAY", "TIME", "WHAT"],
            series_row,
            "nothing is counted yet",
        );
        note_missing_machines(&view.unanswered);
    })
}

async fn show_requests(client: &Client, as_json: bool) -> CommandResult {
    let response = client.request(Method::GET, "/v1/requests").await?;
    output::print_response(&response, as_json, |view: LoadView| {
        let slow_request_row = |request: SlowRequest| {
            let [total_time, admission_time, body_time, work_time] = [
                request.time_us,
                request.admission_us,
                request.body_us,
                request.work_us,
            ]
            .map(latency);
            [
                total_time,
                admission_time,
                body_time,
                work_time,
                request.at,
                request.machine,
                request.series.subject(),
                request.series.result.to_string(),
            ]
        };
        let columns = [
            "TOOK", "SLOT", "BODY", "WORK", "AT", "MACHINE", "KIND", "RESULT",
        ];
        print_table(
            view.slowest,
            columns,
            slow_request_row,
            "no recent request took 10 ms",
        );

        output::line(format_args!(""));
        let key_row = |busy_key: KeyView| {
            [
                busy_key.requests.to_string(),
                busy_key.bucket,
                text_or_empty(busy_key.key),
                busy_key.hash,
            ]
        };
        print_table(
            view.busiest,
            ["REQUESTS", "BUCKET", "KEY", "HASH"],
            key_row,
            "no key stands out",
        );

        output::line(format_args!(""));
        let pool_row = |pool: PoolView| {
            [
                pool.machine,
                pool.what,
                pool.used.to_string(),
                pool.limit.to_string(),
            ]
        };
        print_table(
            view.pools,
            ["MACHINE", "POOL", "USED", "LIMIT"],
            pool_row,
            "no machine has answered",
        );
        note_missing_machines(&view.unanswered);
    })
}

async fn show_refused_requests(client: &Client, as_json: bool) -> CommandResult {
    let response = client.request(Method::GET, "/v1/refused").await?;
    output::print_response(&response, as_json, |view: RefusalsView| {
        let refusal_row = |refusal: RefusalView| {
            let token = refusal.token_label();
            let state_text = if refusal.keeps_failing {
                "keeps failing"
            } else {
                ""
            }
            .to_owned();
            [
                refusal.code,
                token,
                text_or_empty(refusal.bucket),
                refusal.count.to_string(),
                refusal.first,
                refusal.last,
                text_or_empty(refusal.from),
                state_text,
                text_or_empty(refusal.reason),
            ]
        };

        let columns = [
            "CODE",
            "TOKEN",
            "BUCKET",
            "COUNT",
            "FIRST",
            "LAST",
            "LAST FROM",
            "STATE",
            "REASON",
        ];
        print_table(
            view.refused,
            columns,
            refusal_row,
            "no request was refused since the machines started",
        );
        note_missing_machines(&view.unanswered);
    })
}

async fn show_availability(client: &Client, as_json: bool) -> CommandResult {
    let response = client.request(Method::GET, "/v1/availability").await?;
    output::print_response(&response, as_json, |view: AvailabilityView| {
        let AvailabilityView { percent, since, .. } = view;
        output::line(format_args!(
            "All data could be read and written {percent} % of the time since {since}."
        ));

        let outage_row = |outage: OutageView| {
            [
                outage.at,
                two_unit_duration(outage.seconds * 1000),
                outage.cause,
            ]
        };
        print_table(
            view.outages,
            ["OUTAGE AT", "FOR", "CAUSE"],
            outage_row,
            "there was no outage",
        );
        note_missing_machines(&view.unanswered);
    })
}

/// Prints a note for each machine that did not answer a cluster-wide query, with the reason.
pub(crate) fn note_missing_machines(machines: &[Unanswered]) {
    for missing_machine in machines {
        output::note(format_args!(
            "{} is left out: {}",
            format_cell(&missing_machine.machine),
            format_cell(&missing_machine.why)
        ));
    }
}
