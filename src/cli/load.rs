//! `ringfort load` is a load generator: it simulates devices that send requests to a node at a
//! given rate, and measures throughput and latency. The module `plan` schedules the requests, the
//! module `lanes` sends them over parallel connections, and the module `tally` collects the
//! statistics. The user documentation is docs/operation/load-testing.md.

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
use crate::load::plan::{Schedule, ScheduleOptions};
use crate::load::tally::{LoadStats, LoadVerdict, format_milliseconds};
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

/// The limit for `--rate`, in requests per second. It is set higher than even a very fast client
/// and server can reach.
const LOAD_RATE_MAX: u32 = 1_000_000;
/// The limit for `--seconds`. One day is enough to cover a whole daily traffic cycle.
const LOAD_SECONDS_MAX: u64 = 24 * 3600;
/// The limit for `--connections` and for `--waiting`. Each connection needs a source port, and one
/// IP address has only about this many.
const LOAD_CONNECTIONS_MAX: usize = 60_000;
/// The limit for `--devices`. A device's key is `device-` followed by its number. With this limit
/// the number has at most twelve digits, so keys stay short.
const LOAD_DEVICES_MAX: u64 = 1_000_000_000_000;

/// Each written value is a slice of the value pool, a buffer of random text. The pool is this many
/// bytes longer than one value, so that slices at different offsets give different values.
const POOL_EXTRA_BYTES: usize = 64 * 1024;
/// How often the progress bar is updated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// If standard error is not a terminal, one progress line is printed per this many updates.
const UPDATES_PER_PROGRESS_LINE: u64 = 20;

/// The options of `ringfort load`.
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
    /// Give each device its own token, by creating a temporary fleet; needs --url and a token with
    /// the admin scope
    #[arg(long)]
    fleet: bool,
    /// Open a new connection for each request; over HTTPS, each has a full TLS handshake
    #[arg(long)]
    new_connections: bool,
    /// Number of additional devices that connect all at once and then wait in long polls
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    waiting: usize,
    /// Make each device write its key once and read it back; the run ends when all devices are
    /// done, or after --seconds
    #[arg(long, conflicts_with = "mix")]
    once: bool,
    /// The random seed; reuse an earlier run's seed to repeat its requests [default: a new seed,
    /// which is printed]
    #[arg(long)]
    seed: Option<u64>,
}

impl LoadArguments {
    /// Checks the limits of the options before anything is sent.
    fn check_limits(&self, target: &Target) -> CommandResult {
        let range_failure = |option: &str, max: usize| {
            Failure::usage(format!("{option} may be 1 to {max}; nothing was sent"))
        };

        if !(1..=LOAD_CONNECTIONS_MAX).contains(&self.connections) {
            return Err(range_failure("--connections", LOAD_CONNECTIONS_MAX));
        }
        if self.waiting > LOAD_CONNECTIONS_MAX {
            return Err(range_failure("--waiting", LOAD_CONNECTIONS_MAX));
        }
        if !(1..=VALUE_BYTES_MAX).contains(&self.size) {
            return Err(range_failure("--size", VALUE_BYTES_MAX));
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

    fn schedule_options(&self) -> Result<ScheduleOptions, Failure> {
        let seed = match self.seed {
            Some(seed) => seed,
            None => rng::nonzero_u64().map_err(|error| Failure::io("randomness", &error))?,
        };

        let duration = Duration::from_secs(self.seconds);
        Ok(ScheduleOptions {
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

    fn describe_run(&self, client: &Client, schedule_options: ScheduleOptions) -> String {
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
            schedule_options.seed
        )
    }

    fn options_json(&self, schedule_options: ScheduleOptions) -> Value {
        json!({
            "rate": self.rate,
            "seconds": self.seconds,
            "mix": self.mix,
            "devices": self.devices,
            "connections": self.connections,
            "size": self.size,
            "bucket": self.bucket,
            "seed": schedule_options.seed, "fleet": self.fleet, "new_connections": self.new_connections, "waiting": self.waiting, "once": self.once,
        })
    }
}

/// Runs `ringfort load`.
///
/// # Errors
/// Fails if an option is out of range or the run cannot be set up. After the run, the exit status
/// is:
/// - 3 if more than one request in a thousand failed or was never sent
/// - 4 if that share is smaller, but not zero
/// - 3 if all requests succeeded, but a `--waiting` device was never served
pub async fn load(client: &Client, arguments: &LoadArguments, as_json: bool) -> CommandResult {
    arguments.check_limits(client.target())?;
    let schedule_options = arguments.schedule_options()?;
    let mut workload = arguments.workload()?;
    let _best_effort = open_files::raise_limit();

    let is_bucket_new = ensure_bucket(client, &arguments.bucket).await?;
    if arguments.fill {
        fill::write_initial_values(client, &arguments.bucket, arguments.devices, arguments.size)
            .await?;
    }

    output::note(arguments.describe_run(client, schedule_options));
    if arguments.fleet {
        workload.fleet = Some(fleet::TemporaryFleet::create(client, &arguments.bucket).await?);
    }

    let device_client = client.for_simulated_device(!arguments.fleet);
    let long_pollers = waiters::LongPollingDevices::new(&device_client, &workload);
    let run_result = async {
        let schedule = Schedule::new(schedule_options);
        let run = LoadRun::open(
            &device_client,
            &workload,
            schedule,
            schedule_options.duration,
            arguments.connections,
        )
        .await?;
        run_with_progress(
            run,
            &long_pollers,
            arguments.waiting,
            schedule_options.duration,
        )
        .await
    }
    .await;

    if let Some(fleet) = &workload.fleet {
        fleet.remove(client).await;
    }

    let stats = run_result?;
    let long_poll_stats = long_pollers.report(arguments.waiting);
    if as_json {
        let mut document = stats.json();
        if let Some(fields) = document.as_object_mut() {
            fields.insert("asked".to_owned(), arguments.options_json(schedule_options));
            fields.insert("node".to_owned(), client.target().to_string().into());
            fields.insert("open_loop".to_owned(), (arguments.rate > 0).into());
            fields.insert("bucket_made".to_owned(), is_bucket_new.into());
            if arguments.waiting > 0 {
                fields.insert("waiting".to_owned(), json!(long_poll_stats));
            }
        }
        output::json(&document);
    } else {
        output::table(&stats.table_rows());
        stats.summary_lines().iter().for_each(output::line);
        if arguments.waiting > 0 {
            output::line(long_poll_stats);
        }
    }

    let bucket = &arguments.bucket;
    output::note(format_args!(
        "bucket {bucket} stays; remove it and its data with: ringfort bucket rm {bucket}"
    ));
    check_verdict(&stats).and_then(|()| long_poll_stats.check_all_served())
}

/// Creates the bucket if it is missing, and returns whether it was created. With a device's token,
/// which may not create buckets, the bucket must already exist.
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
        // A device's token cannot read bucket definitions, so read a value to learn whether the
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

/// Sends the requests until the run ends or the user presses Ctrl-C. Shows the progress on standard
/// error.
async fn run_with_progress(
    run: LoadRun<'_>,
    long_pollers: &waiters::LongPollingDevices<'_>,
    long_poller_count: usize,
    run_duration: Duration,
) -> Result<LoadStats, Failure> {
    let was_interrupted = tokio::select! {
        result = run.run_to_end() => {
            result.map_err(|error| Failure::io("waiting for a request's time", &error))?;
            false
        }
        _ = tokio::signal::ctrl_c() => true,
        never = long_pollers.run(long_poller_count) => match never {},
        never = show_progress(&run, run_duration) => match never {},
    };
    Ok(run.end(was_interrupted))
}

async fn show_progress(run: &LoadRun<'_>, run_duration: Duration) -> std::convert::Infallible {
    let progress_bar = ProgressBar::new(time::millis(run_duration));
    if let Ok(style) = ProgressStyle::with_template("[{wide_bar}] {msg} {eta}") {
        progress_bar.set_style(style);
    }
    let _clear_guard = ClearOnDrop(progress_bar.clone());

    let prints_progress_lines = !output::stderr_is_terminal();
    let mut interval = tokio::time::interval(PROGRESS_INTERVAL);
    for tick_count in 0..=u64::MAX {
        interval.tick().await;
        if tick_count == 0 {
            continue;
        }

        progress_bar.set_position(time::millis(run.elapsed()));
        let progress_text = run.with_stats(|stats| {
            let success_count = stats.success_count();
            let p99_text = format_milliseconds(stats.latency_us(99.0));
            format!(
                "{success_count} answered, {:.0}/s, p99 {p99_text}, {} failed",
                stats.successes_per_s(),
                stats.failure_count()
            )
        });

        if prints_progress_lines && tick_count.is_multiple_of(UPDATES_PER_PROGRESS_LINE) {
            output::note(format_args!(
                "{} s: {progress_text}",
                run.elapsed().as_secs()
            ));
        }
        progress_bar.set_message(progress_text);
    }
    std::future::pending().await
}

/// Clears the progress bar when dropped, so that an interrupted or failed run clears it too.
struct ClearOnDrop(ProgressBar);

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

fn check_verdict(stats: &LoadStats) -> CommandResult {
    let unsuccessful_count = stats.failure_count() + stats.missed_count;
    match stats.verdict() {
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
