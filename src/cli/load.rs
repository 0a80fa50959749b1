//! `ringfort load` is a load generator: it simulates devices that send requests to a node at a
//! given rate, and measures throughput and latency. The module `plan` schedules the requests,
//! `lanes` sends them over parallel connections, and `tally` counts the results. The user
//! documentation is docs/operation/load-testing.md.

use std::time::Duration;

use clap::Args;
use hyper::StatusCode;
use hyper::body::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use ringfort_base::{codec, open_files, rng, time};
use ringfort_proto::kv::bucket::Kind;
use serde_json::{Value, json};

use crate::client::{Client, Target, escape};
use crate::load::lanes::{LoadRun, Workload};
use crate::load::plan::{Plan, PlanOptions};
use crate::load::tally::{LoadVerdict, Tally, format_milliseconds};
use crate::output;
use crate::output::{CommandResult, Failure, parse_response};
use ringfort_api::bucket::{BucketView, PutBucketRequest};
use ringfort_base::exit::Exit;
use ringfort_base::limits::{CONTROL_SOCKET_CONNECTIONS_MAX, VALUE_BYTES_MAX};
use ringfort_http::problem::ProblemDocument;

mod fill;
mod fleet;
mod lanes;
mod plan;
mod tally;
mod timer;
mod waiters;

/// The highest request rate of a load run, per second. Even a very fast client and server cannot
/// reach it.
const LOAD_RATE_MAX: u32 = 1_000_000;
/// A load run lasts at most a day, which covers a whole daily cycle of traffic.
const LOAD_SECONDS_MAX: u64 = 24 * 3600;
/// The limit for `--connections` and for `--waiting`, because one IP address has only about this
/// many ports.
const LOAD_CONNECTIONS_MAX: usize = 60_000;
/// The limit for `--devices`. A device's number is part of its key, where twelve digits still fit
/// easily.
const LOAD_DEVICES_MAX: u64 = 1_000_000_000_000;

/// Every written value is a slice of one buffer of random text, the pool. The pool is this many
/// bytes longer than a value, so that values can start at many offsets and thus differ.
const POOL_EXTRA_BYTES: usize = 64 * 1024;
/// How often the progress bar is updated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Without a terminal, a progress line is printed once in this many updates.
const UPDATES_PER_PROGRESS_LINE: u64 = 20;

/// `ringfort load`.
#[derive(Args, Debug, Clone)]
pub struct LoadArguments {
    /// Percentage of requests that are reads; the rest are writes
    #[arg(long, default_value_t = 95, value_parser = clap::value_parser!(u8).range(..=100))]
    mix: u8,
    /// Number of simulated devices; each request picks one of the keys device-0, device-1, … at
    /// random
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=LOAD_DEVICES_MAX))]
    devices: u64,
    /// Requests per second; with 0, each connection sends its next request as soon as it has a
    /// response
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(..=i64::from(LOAD_RATE_MAX)))]
    rate: u32,
    /// Duration of the run, in seconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=LOAD_SECONDS_MAX))]
    seconds: u64,
    /// Number of connections; each carries one request at a time
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// Size of each written value, in bytes
    #[arg(long, default_value_t = 100)]
    size: usize,
    /// The bucket; if it is missing, it is created with the kind lww (last write wins)
    #[arg(long, default_value = "load")]
    bucket: String,
    /// Write a value for every device before the run
    #[arg(long)]
    fill: bool,
    /// Give each device its own token, by creating a temporary fleet (a group of devices); needs
    /// --url and a token with the admin scope
    #[arg(long)]
    fleet: bool,
    /// Open a new connection for each request; over HTTPS, each has a full TLS handshake
    #[arg(long)]
    new_connections: bool,
    /// Number of additional devices that connect all at once and then wait in long polls
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    waiting: usize,
    /// Let each device write its key once and read it back; the run ends when all devices are done
    #[arg(long, conflicts_with = "mix")]
    once: bool,
    /// The random seed; reuse an earlier run's seed to repeat its requests [default: a new seed,
    /// which is printed]
    #[arg(long)]
    seed: Option<u64>,
}

impl LoadArguments {
    /// Checks the limits of the options before anything is sent.
    fn check(&self, target: &Target) -> CommandResult {
        let out_of_range = |option: &str, max: usize| {
            Failure::usage(format!("{option} may be 1 to {max}; nothing was sent"))
        };

        if !(1..=LOAD_CONNECTIONS_MAX).contains(&self.connections) {
            return Err(out_of_range("--connections", LOAD_CONNECTIONS_MAX));
        }
        if self.waiting > LOAD_CONNECTIONS_MAX {
            return Err(out_of_range("--waiting", LOAD_CONNECTIONS_MAX));
        }
        if !(1..=VALUE_BYTES_MAX).contains(&self.size) {
            return Err(out_of_range("--size", VALUE_BYTES_MAX));
        }

        if matches!(target, Target::Socket(_))
            && self.connections + self.waiting > CONTROL_SOCKET_CONNECTIONS_MAX
        {
            let reason = format!(
                "the control socket takes {CONTROL_SOCKET_CONNECTIONS_MAX} connections, with those of --waiting; use --url for more; \
                 nothing was sent"
            );
            return Err(Failure::usage(reason));
        }
        Ok(())
    }

    fn plan_options(&self) -> Result<PlanOptions, Failure> {
        let seed = match self.seed {
            Some(seed) => seed,
            None => rng::nonzero_u64().map_err(|error| Failure::io("randomness", &error))?,
        };

        let duration = Duration::from_secs(self.seconds);
        Ok(PlanOptions {
            requests_per_s: self.rate,
            duration,
            read_percent: self.mix,
            device_count: self.devices,
            seed,
            is_sequential: self.once,
        })
    }

    fn workload(&self) -> Result<Workload, Failure> {
        let mut random_bytes = vec![0; (POOL_EXTRA_BYTES + self.size).div_ceil(4) * 3];
        rng::fill(&mut random_bytes).map_err(|error| Failure::io("randomness", &error))?;
        let value_pool = Bytes::from(codec::base64(&random_bytes));

        Ok(Workload {
            path_prefix: format!("/v1/kv/{}/device-", escape(self.bucket.as_bytes())),
            value_pool,
            value_bytes: self.size,
            fleet: None,
            reconnects_per_request: self.new_connections,
            reads_after_write: self.once,
        })
    }

    fn headline(&self, client: &Client, plan_options: PlanOptions) -> String {
        let rate_text = match self.rate {
            0 => "as fast as answers come (closed loop: latencies hide what a busy node keeps waiting)".to_owned(),
            rate => format!("{rate} requests/s"),
        };
        format!(
            "{rate_text} for {} s over {} connections to {}: {} % reads, {} devices, values of {} bytes, seed {}",
            self.seconds,
            self.connections,
            client.target(),
            if self.once { 50 } else { self.mix },
            self.devices,
            self.size,
            plan_options.seed
        )
    }

    fn options_json(&self, plan_options: PlanOptions) -> Value {
        json!({
            "rate": self.rate,
            "seconds": self.seconds,
            "mix": self.mix,
            "devices": self.devices,
            "connections": self.connections,
            "size": self.size,
            "bucket": self.bucket,
            "seed": plan_options.seed, "fleet": self.fleet, "new_connections": self.new_connections, "waiting": self.waiting, "once": self.once,
        })
    }
}

/// Runs `ringfort load`.
///
/// # Errors
/// Fails if the node cannot be reached before the run. The exit status is 3 if more than one
/// request in a thousand failed or was missed (scheduled but never sent), and 4 if any smaller
/// share did.
pub async fn load(client: &Client, arguments: &LoadArguments, as_json: bool) -> CommandResult {
    arguments.check(client.target())?;
    let plan_options = arguments.plan_options()?;
    let mut workload = arguments.workload()?;
    let _best_effort = open_files::raise_limit();

    let is_bucket_new = ensure_bucket(client, &arguments.bucket).await?;
    if arguments.fill {
        fill::write_initial_values(client, &arguments.bucket, arguments.devices, arguments.size)
            .await?;
    }

    output::note(arguments.headline(client, plan_options));
    if arguments.fleet {
        workload.fleet = Some(fleet::TemporaryFleet::create(client, &arguments.bucket).await?);
    }

    let device_client = client.for_simulated_device(!arguments.fleet);
    let waiters = waiters::LongPollingDevices::new(&device_client, &workload);
    let measurement = async {
        let plan = Plan::new(plan_options);
        let run = LoadRun::open(
            &device_client,
            &workload,
            plan,
            plan_options.duration,
            arguments.connections,
        )
        .await?;
        measure(run, &waiters, arguments.waiting, plan_options.duration).await
    }
    .await;

    if let Some(fleet) = &workload.fleet {
        fleet.remove(client).await;
    }

    let tally = measurement?;
    let waiter_stats = waiters.report(arguments.waiting);
    if as_json {
        let mut document = tally.json();
        if let Some(fields) = document.as_object_mut() {
            fields.insert("asked".to_owned(), arguments.options_json(plan_options));
            fields.insert("node".to_owned(), client.target().to_string().into());
            fields.insert("open_loop".to_owned(), (arguments.rate > 0).into());
            fields.insert("bucket_made".to_owned(), is_bucket_new.into());
            if arguments.waiting > 0 {
                fields.insert("waiting".to_owned(), json!(waiter_stats));
            }
        }
        output::json(&document);
    } else {
        output::table(&tally.table_rows());
        tally.summary_lines().iter().for_each(output::line);
        if arguments.waiting > 0 {
            output::line(waiter_stats);
        }
    }

    let bucket = &arguments.bucket;
    output::note(format_args!(
        "bucket {bucket} stays; remove it and its data with: ringfort bucket rm {bucket}"
    ));
    check_result(&tally).and_then(|()| waiter_stats.check_all_served())
}

/// Creates the bucket if it is missing, and returns whether it was created. If the bucket already
/// exists, this works even with a device's token, which cannot manage buckets.
async fn ensure_bucket(client: &Client, bucket: &str) -> Result<bool, Failure> {
    let bucket_path = format!("/v1/buckets/{}", escape(bucket.as_bytes()));
    let response = client.send_get(&bucket_path).await?;
    match response.head.status {
        StatusCode::NOT_FOUND => {
            let definition = PutBucketRequest {
                kind: Some("lww".to_owned()),
                ..PutBucketRequest::default()
            };
            client.put(&bucket_path, &definition).await?;
            output::note(format_args!("bucket {bucket} is new, of kind lww"));
            Ok(true)
        }
        // A device's token may not read bucket definitions, so read a value to learn whether the
        // bucket exists.
        StatusCode::FORBIDDEN => {
            let path = format!("/v1/kv/{}/device-0", escape(bucket.as_bytes()));
            let mut probe_response = client.send_get(&path).await?;
            let mut body = Vec::new();
            while let Some(chunk) = probe_response.read_chunk().await? {
                body.extend_from_slice(&chunk);
            }

            if serde_json::from_slice(&body)
                .is_ok_and(|problem: ProblemDocument| problem.code == "no_such_bucket")
            {
                let message = format!(
                    "there is no bucket {bucket}, and this token may not make one; nothing was changed. Make it as an \
                     owner with: ringfort bucket create {bucket} --kind lww"
                );
                return Err(Failure::new(Exit::NoInput, message));
            }
            Ok(false)
        }
        _other_status => {
            if parse_response::<BucketView>(&response.json().await?)?.kind != Kind::Lww {
                let message = format!(
                    "a load run needs a bucket of kind lww, which {bucket} is not; nothing was changed. Name another with \
                     --bucket; a missing one is created"
                );
                return Err(Failure::usage(message));
            }
            output::note(format_args!(
                "bucket {bucket} is there already; its keys device-… are overwritten"
            ));
            Ok(false)
        }
    }
}

/// Runs the load until the end or until Ctrl-C, and shows the progress on standard error.
async fn measure(
    run: LoadRun<'_>,
    waiters: &waiters::LongPollingDevices<'_>,
    waiter_count: usize,
    length: Duration,
) -> Result<Tally, Failure> {
    let interrupted = tokio::select! {
        result = run.run_to_end() => {
            result.map_err(|error| Failure::io("waiting for a request's time", &error))?;
            false
        }
        _ = tokio::signal::ctrl_c() => true,
        never = waiters.run(waiter_count) => match never {},
        never = show_progress(&run, length) => match never {},
    };
    Ok(run.end(interrupted))
}

async fn show_progress(run: &LoadRun<'_>, length: Duration) -> std::convert::Infallible {
    let bar = ProgressBar::new(time::millis(length));
    if let Ok(style) = ProgressStyle::with_template("[{wide_bar}] {msg} {eta}") {
        bar.set_style(style);
    }
    let _clear_guard = ClearOnDrop(bar.clone());

    let prints_progress_lines = !output::stderr_is_terminal();
    let mut interval = tokio::time::interval(PROGRESS_INTERVAL);
    for tick_count in 0..=u64::MAX {
        interval.tick().await;
        if tick_count == 0 {
            continue;
        }

        bar.set_position(time::millis(run.elapsed()));
        let progress_text = run.with_tally(|tally| {
            let success_count = tally.success_count();
            let p99 = format_milliseconds(tally.latency_us(99.0));
            format!(
                "{success_count} answered, {:.0}/s, p99 {p99}, {} failed",
                tally.successes_per_s(),
                tally.failure_count()
            )
        });

        if prints_progress_lines && tick_count.is_multiple_of(UPDATES_PER_PROGRESS_LINE) {
            output::note(format_args!(
                "{} s: {progress_text}",
                run.elapsed().as_secs()
            ));
        }
        bar.set_message(progress_text);
    }
    std::future::pending().await
}

/// Clears the progress bar, however the run ends.
struct ClearOnDrop(ProgressBar);

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

fn check_result(tally: &Tally) -> CommandResult {
    let unsuccessful_count = tally.failure_count() + tally.missed;
    match tally.verdict() {
        LoadVerdict::Good => Ok(()),
        LoadVerdict::Degraded => Err(Failure::new(
            Exit::CheckWarned,
            format!(
                "{unsuccessful_count} requests failed or were missed: no more than one in a thousand"
            ),
        )),
        LoadVerdict::Failed => Err(Failure::new(
            Exit::CheckFailed,
            format!(
                "{unsuccessful_count} requests failed or were missed: more than one in a thousand; ask for fewer with --rate"
            ),
        )),
    }
}
