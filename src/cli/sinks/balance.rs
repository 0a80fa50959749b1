//! `ringfort sink balance` shows how many events (bucket changes) a sink has delivered to its
//! receiver in each hour. With `--have FILE`, the command instead lists the delivered events that
//! are missing from the receiver's list of ids in `FILE`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::json;

use super::ids::IdFile;
use super::{SinkName, format_event_count};
use crate::client::{Client, escape, with_query};
use crate::output;
use crate::output::{CommandResult, Failure, parse_response};
use crate::table::print_table;
use ringfort_api::sinks::SinkBalance;
use ringfort_base::exit::Exit;
use ringfort_base::time::WallTime;
use ringfort_features::sinks::view::{HourView, IdsView};
use ringfort_proto::change_log::entry;

/// How long a sink retains its hourly event counts: 62 days.
const COUNTS_RETENTION_MS: u64 = 62 * 86_400_000;

#[derive(Args, Debug)]
pub struct BalanceArguments {
    #[command(flatten)]
    sink: SinkName,
    /// The first date or hour to include, such as 2026-12-01 or 2026-12-01T14 (UTC) [default: 24
    /// hours ago; with --have, 62 days ago]
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// The last date or hour to include [default: now]
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
    /// A file with the event ids that the receiver has, one per line; prints the delivered ids that
    /// are not in the file
    #[arg(long, value_name = "FILE")]
    have: Option<PathBuf>,
}

pub(super) async fn run(
    client: &Client,
    arguments: &BalanceArguments,
    as_json: bool,
) -> CommandResult {
    let BalanceArguments {
        sink,
        from,
        to,
        have,
    } = arguments;
    let id_file = have.as_deref().map(IdFile::read).transpose()?;
    let received_ids = id_file.as_ref().map(IdFile::ids).transpose()?;

    let default_from = received_ids
        .is_some()
        .then(|| (WallTime::now() - Duration::from_millis(COUNTS_RETENTION_MS)).rfc3339());
    let time_range = [
        ("from", from.as_deref().or(default_from.as_deref())),
        ("to", to.as_deref()),
    ];
    let path = with_query(&sink.api_path("/balance"), &time_range);
    let response = client.request(Method::GET, &path).await?;

    if let Some(received_ids) = received_ids {
        return report_missing_ids(
            client,
            sink,
            &parse_response::<SinkBalance>(&response)?.hours,
            &received_ids,
            as_json,
        )
        .await;
    }

    let to_row = |hour: HourView| {
        let [changes, delivered, waiting, parked, dropped] = [
            hour.changes,
            hour.delivered,
            hour.waiting,
            hour.parked,
            hour.dropped,
        ]
        .map(|count| count.to_string());
        [
            hour.hour, changes, delivered, waiting, parked, dropped, hour.sum,
        ]
    };
    let headings = [
        "HOUR (UTC)",
        "CHANGES",
        "DELIVERED",
        "WAITING",
        "PARKED",
        "DROPPED",
        "SUM",
    ];
    output::print_response(&response, as_json, |SinkBalance { hours }| {
        print_table(
            hours,
            headings,
            to_row,
            "there are no changes in these hours",
        )
    })
}

/// Prints the ids of delivered events that are not in `received_ids`. Unless `as_json` is set,
/// standard output holds only these ids, so it can be passed to `ringfort sink resend --ids`.
async fn report_missing_ids(
    client: &Client,
    sink: &SinkName,
    hours: &[HourView],
    received_ids: &BTreeSet<&str>,
    as_json: bool,
) -> CommandResult {
    let mut missing_ids = Vec::new();
    for hour in hours {
        // Each id begins with its hour, so this hour's ids are adjacent in the sorted set.
        let received_in_hour = received_ids
            .range(hour.hour.as_str()..)
            .take_while(|id| id.starts_with(&hour.hour));
        let (received_count, received_checksum) =
            received_in_hour.fold((0, 0), |(received_count, received_checksum), id| {
                (
                    received_count + 1,
                    received_checksum + entry::checksum_term(id),
                )
            });
        // Fetch the hour's delivered ids only if their count or checksum differs from the file's.
        if received_count != hour.delivered || received_checksum.to_string() != hour.sum {
            let missing_in_hour = fetch_missing_ids(client, sink, &hour.hour, received_ids).await?;
            let HourView {
                hour, delivered, ..
            } = hour;
            output::note(format_args!(
                "{hour}: {delivered} delivered, {received_count} in the file, {} missing",
                missing_in_hour.len()
            ));
            missing_ids.extend(missing_in_hour);
        }
    }

    if as_json {
        output::json(&json!({ "hours": hours, "missing": missing_ids }));
    } else {
        missing_ids.iter().for_each(output::line);
    }

    let sum_over_hours = |count_of: fn(&HourView) -> u64| hours.iter().map(count_of).sum::<u64>();
    let waiting_count = sum_over_hours(|hour| hour.waiting);
    let parked_count = sum_over_hours(|hour| hour.parked);
    let dropped_count = sum_over_hours(|hour| hour.dropped);
    let delivered_count = sum_over_hours(|hour| hour.delivered);
    output::note(format_args!(
        "{delivered_count} delivered, {waiting_count} waiting, {parked_count} parked, {dropped_count} dropped"
    ));

    if missing_ids.is_empty() {
        output::note("the receiver has every delivered event");
        return Ok(());
    }

    let missing_count_text = format_event_count(missing_ids.len() as u64);
    let message = format!(
        "the receiver lacks {missing_count_text}; `ringfort sink resend {} --ids FILE` takes this list",
        sink.name
    );
    Err(Failure::new(Exit::CheckFailed, message))
}

async fn fetch_missing_ids(
    client: &Client,
    sink: &SinkName,
    hour: &str,
    received_ids: &BTreeSet<&str>,
) -> Result<Vec<String>, Failure> {
    let mut missing_ids = Vec::new();
    let mut cursor_query = String::new();
    loop {
        let path = sink.api_path(&format!(
            "/ids?hour={}&limit=100000{cursor_query}",
            escape(hour.as_bytes())
        ));
        let page: IdsView = client.get(&path).await?;
        missing_ids.extend(
            page.ids
                .into_iter()
                .filter(|id| !received_ids.contains(id.as_str())),
        );

        let Some(next_cursor) = page.next else {
            return Ok(missing_ids);
        };
        cursor_query = format!("&after={}", escape(next_cursor.as_bytes()));
    }
}
