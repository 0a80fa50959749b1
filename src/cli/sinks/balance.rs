//! `ringfort sink balance`: the counts of each hour, and their comparison with the ids that a
//! receiver has.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::json;

use super::ids::IdFile;
use super::{SinkName, events};
use crate::client::{Client, escape, with_query};
use crate::output;
use crate::output::{Done, Failure, read};
use crate::table::print_table;
use ringfort_api::sinks::SinkBalance;
use ringfort_base::exit::Exit;
use ringfort_base::time::WallTime;
use ringfort_features::sinks::view::{HourView, IdsView};
use ringfort_proto::change_log::entry;

/// How far the balance reaches back.
const KEPT_MS: u64 = 62 * 86_400_000;

#[derive(Args, Debug)]
pub struct BalanceArguments {
    #[command(flatten)]
    sink: SinkName,
    /// The first date or hour, such as 2026-12-01 or 2026-12-01T14 (UTC) [default: 24 hours back;
    /// with --have, 62 days]
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// The last date or hour [default: now]
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
    /// A file with the receiver's ids, one in each line; prints the delivered ids that it lacks
    #[arg(long, value_name = "FILE")]
    have: Option<PathBuf>,
}

pub(super) async fn balance(client: &Client, arguments: &BalanceArguments, as_json: bool) -> Done {
    let BalanceArguments {
        sink,
        from,
        to,
        have,
    } = arguments;
    let file = have.as_deref().map(IdFile::read).transpose()?;
    let have = file.as_ref().map(IdFile::ids).transpose()?;

    let oldest = have
        .is_some()
        .then(|| (WallTime::now() - Duration::from_millis(KEPT_MS)).rfc3339());
    let bounds = [
        ("from", from.as_deref().or(oldest.as_deref())),
        ("to", to.as_deref()),
    ];
    let path = with_query(&sink.path("/balance"), &bounds);
    let response = client.request(Method::GET, &path).await?;

    if let Some(have) = have {
        return compare(
            client,
            sink,
            &read::<SinkBalance>(&response)?.hours,
            &have,
            as_json,
        )
        .await;
    }

    let row = |hour: HourView| {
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
    let head = [
        "HOUR (UTC)",
        "CHANGES",
        "DELIVERED",
        "WAITING",
        "PARKED",
        "DROPPED",
        "SUM",
    ];
    output::answer(&response, as_json, |SinkBalance { hours }| {
        print_table(hours, head, row, "there are no changes in these hours")
    })
}

/// Compares the delivered events with the receiver's ids. Only the missing ids go to standard
/// output, so that `resend --ids` can read it.
async fn compare(
    client: &Client,
    sink: &SinkName,
    hours: &[HourView],
    received_ids: &BTreeSet<&str>,
    as_json: bool,
) -> Done {
    let mut missing = Vec::new();
    for hour in hours {
        let of_hour = received_ids
            .range(hour.hour.as_str()..)
            .take_while(|id| id.starts_with(&hour.hour));
        let (count, sum) = of_hour.fold((0, 0), |(count, sum), id| {
            (count + 1, sum + entry::weight(id))
        });
        if count != hour.delivered || sum.to_string() != hour.sum {
            let lacking = missing_in(client, sink, &hour.hour, received_ids).await?;
            let HourView {
                hour, delivered, ..
            } = hour;
            output::note(format_args!(
                "{hour}: {delivered} delivered, {count} in the file, {} missing",
                lacking.len()
            ));
            missing.extend(lacking);
        }
    }

    if as_json {
        output::json(&json!({ "hours": hours, "missing": missing }));
    } else {
        missing.iter().for_each(output::line);
    }

    let total = |count: fn(&HourView) -> u64| hours.iter().map(count).sum::<u64>();
    let waiting = total(|it| it.waiting);
    let parked = total(|it| it.parked);
    let dropped = total(|it| it.dropped);
    let delivered = total(|it| it.delivered);
    output::note(format_args!(
        "{delivered} delivered, {waiting} waiting, {parked} parked, {dropped} dropped"
    ));

    if missing.is_empty() {
        output::note("the receiver has every delivered event");
        return Ok(());
    }

    let lacks = events(missing.len() as u64);
    let message = format!(
        "the receiver lacks {lacks}; `ringfort sink resend {} --ids FILE` takes this list",
        sink.name
    );
    Err(Failure::new(Exit::CheckFailed, message))
}

async fn missing_in(
    client: &Client,
    sink: &SinkName,
    hour: &str,
    received_ids: &BTreeSet<&str>,
) -> Result<Vec<String>, Failure> {
    let mut missing = Vec::new();
    let mut after = String::new();
    loop {
        let path = sink.path(&format!(
            "/ids?hour={}&limit=100000{after}",
            escape(hour.as_bytes())
        ));
        let page: IdsView = client.get(&path).await?;
        missing.extend(
            page.ids
                .into_iter()
                .filter(|id| !received_ids.contains(id.as_str())),
        );

        let Some(next) = page.next else {
            return Ok(missing);
        };
        after = format!("&after={}", escape(next.as_bytes()));
    }
}
