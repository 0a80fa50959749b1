//! `ringfort load`: what a node does under a given number of requests a second. `plan` says when
//! which device asks for what, `lanes` asks, `tally` counts; docs/operation/load-testing.md is the
//! page for users.

use std::time::Duration;

use clap::Args;
use hyper::body::Bytes;
use hyper::{Method, StatusCode};
use indicatif::{ProgressBar, ProgressStyle};
use ringfort_base::{codec, open_files, rng, time};
use serde_json::{Value, json};

use crate::client::{Client, Target, escape};
use crate::load::lanes::{Run, Work};
use crate::load::plan::{Plan, Shape};
use crate::load::tally::{Tally, Verdict, milliseconds};
use crate::output;
use crate::output::{Done, Failure, read};
use ringfort_api::bucket::{BucketView, PutBucketRequest};
use ringfort_base::exit::Exit;
use ringfort_base::limits::{OWNER_CONNECTIONS_MAX, VALUE_BYTES_MAX};
use ringfort_http::problem::ProblemDocument;
use ringfort_net::client::full_body;

mod fill;
mod fleet;
mod lanes;
mod plan;
mod tally;
mod timer;
mod waiters;

/// Requests a second that a load run may ask for: more than two of the fastest machines would
/// exchange.
const LOAD_RATE_MAX: u32 = 1_000_000;
/// Seconds of a load run: a day, the longest cycle of a site.
const LOAD_SECONDS_MAX: u64 = 24 * 3600;
/// Connections of a load run, of each kind: one address has no more ports.
const LOAD_CONNECTIONS_MAX: usize = 60_000;
/// Simulated devices: ids of twelve digits still fit a key many times over.
const LOAD_DEVICES_MAX: u64 = 1_000_000_000_000;

/// Random bytes from which values are cut, beyond the size of one: enough starts that values
/// differ.
const POOL_BYTES: usize = 64 * 1024;
/// Between two looks at the figures.
const BAR_EVERY: Duration = Duration::from_millis(250);
/// Looks between two plain progress lines where nobody sees a bar.
const PLAIN_EVERY: u64 = 20;

/// `ringfort load`.
#[derive(Args, Debug, Clone)]
pub struct LoadArguments {
    /// Per cent of requests that read; the others write
    #[arg(long, default_value_t = 95, value_parser = clap::value_parser!(u8).range(..=100))]
    mix: u8,
    /// Simulated devices: keys device-0, device-1, …, drawn evenly
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=LOAD_DEVICES_MAX))]
    devices: u64,
    /// Requests per second; with 0 each connection sends as fast as it gets answers
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(..=i64::from(LOAD_RATE_MAX)))]
    rate: u32,
    /// Seconds for which requests fall due
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=LOAD_SECONDS_MAX))]
    seconds: u64,
    /// Connections, each with one request at a time
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// Bytes of a written value
    #[arg(long, default_value_t = 100)]
    size: usize,
    /// The bucket; made as lww where it is missing
    #[arg(long, default_value = "load")]
    bucket: String,
    /// First write a value for every device
    #[arg(long)]
    fill: bool,
    /// Give each device a token of its own, in a fleet that lasts for this run; needs --url and the
    /// scope admin
    #[arg(long)]
    fleet: bool,
    /// Open a new connection for each request, over HTTPS with a full handshake
    #[arg(long)]
    new_connections: bool,
    /// So many further devices connect at once, and then wait in long polls
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    waiting: usize,
    /// Each device writes once and reads once, in turn; the run ends when all have
    #[arg(long, conflicts_with = "mix")]
    once: bool,
    /// Repeat the schedule of an earlier run [default: a new one, printed]
    #[arg(long)]
    seed: Option<u64>,
}

impl LoadArguments {
    /// # Errors
    /// A usage failure; nothing was sent.
    fn check(&self, target: &Target) -> Done {
        let bad = |what: &str, max: usize| {
            Failure::new(
                Exit::Usage,
                format!("{what} may be 1 to {max}; nothing was sent"),
            )
        };
        if !(1..=LOAD_CONNECTIONS_MAX).contains(&self.connections) {
            return Err(bad("--connections", LOAD_CONNECTIONS_MAX));
        }
        if self.waiting > LOAD_CONNECTIONS_MAX {
            return Err(bad("--waiting", LOAD_CONNECTIONS_MAX));
        }
        if !(1..=VALUE_BYTES_MAX).contains(&self.size) {
            return Err(bad("--size", VALUE_BYTES_MAX));
        }

        if matches!(target, Target::Socket(_))
            && self.connections + self.waiting > OWNER_CONNECTIONS_MAX
        {
            let why = format!(
                "the control socket takes {OWNER_CONNECTIONS_MAX} connections, with those of --waiting; use --url for more; \
                 nothing was sent"
            );
            return Err(Failure::new(Exit::Usage, why));
        }
        Ok(())
    }

    fn shape(&self) -> Result<Shape, Failure> {
        let seed = match self.seed {
            Some(seed) => seed,
            None => rng::nonzero_u64().map_err(|error| Failure::io("randomness", &error))?,
        };
        let length = Duration::from_secs(self.seconds);
        Ok(Shape {
            rate: self.rate,
            length,
            mix: self.mix,
            devices: self.devices,
            seed,
            is_in_turn: self.once,
        })
    }

    fn work(&self) -> Result<Work, Failure> {
        let mut random = vec![0; (POOL_BYTES + self.size).div_ceil(4) * 3];
        rng::fill(&mut random).map_err(|error| Failure::io("randomness", &error))?;
        let pool = Bytes::from(codec::base64(&random));
        Ok(Work {
            path: format!("/v1/kv/{}/device-", escape(self.bucket.as_bytes())),
            pool,
            size: self.size,
            fleet: None,
            reconnects: self.new_connections,
            reads_back: self.once,
        })
    }

    fn headline(&self, client: &Client, shape: Shape) -> String {
        let pace = match self.rate {
            0 => "as fast as answers come (closed loop: latencies hide what a busy node keeps waiting)".to_owned(),
            rate => format!("{rate} requests/s"),
        };
        format!(
            "{pace} for {} s over {} connections to {}: {} % reads, {} devices, values of {} bytes, seed {}",
            self.seconds,
            self.connections,
            client.target(),
            if self.once { 50 } else { self.mix },
            self.devices,
            self.size,
            shape.seed
        )
    }

    fn asked(&self, shape: Shape) -> Value {
        json!({
            "rate": self.rate,
            "seconds": self.seconds,
            "mix": self.mix,
            "devices": self.devices,
            "connections": self.connections,
            "size": self.size,
            "bucket": self.bucket,
            "seed": shape.seed, "fleet": self.fleet, "new_connections": self.new_connections, "waiting": self.waiting, "once": self.once,
        })
    }
}

/// Runs `ringfort load`.
///
/// # Errors
/// Of the way to the node before the run; 3 where more than one request in a thousand failed or was
/// missed, 4 where fewer did.
pub async fn load(client: &Client, arguments: &LoadArguments, as_json: bool) -> Done {
    arguments.check(client.target())?;
    let shape = arguments.shape()?;
    let mut work = arguments.work()?;
    let _as_many_as_may_be = open_files::raise_limit();
    let made = prepare(client, &arguments.bucket).await?;
    if arguments.fill {
        fill::fill(client, &arguments.bucket, arguments.devices, arguments.size).await?;
    }
    output::note(arguments.headline(client, shape));
    if arguments.fleet {
        work.fleet = Some(fleet::Fleet::create(client, &arguments.bucket).await?);
    }
    let devices = client.as_device(!arguments.fleet);
    let waiters = waiters::Waiters::new(&devices, &work);
    let measured = async {
        measure(
            Run::open(
                &devices,
                &work,
                Plan::new(shape),
                shape.length,
                arguments.connections,
            )
            .await?,
            &waiters,
            arguments.waiting,
            shape.length,
        )
        .await
    }
    .await;
    if let Some(fleet) = &work.fleet {
        fleet.remove(client).await;
    }
    let tally = measured?;
    let waited = waiters.report(arguments.waiting);
    if as_json {
        let mut document = tally.json();
        if let Some(members) = document.as_object_mut() {
            members.insert("asked".to_owned(), arguments.asked(shape));
            members.insert("node".to_owned(), client.target().to_string().into());
            members.insert("open_loop".to_owned(), (arguments.rate > 0).into());
            members.insert("bucket_made".to_owned(), made.into());
            members.extend((arguments.waiting > 0).then(|| ("waiting".to_owned(), json!(waited))));
        }
        output::json(&document);
    } else {
        output::table(&tally.rows());
        tally.sentences().iter().for_each(output::line);
        if arguments.waiting > 0 {
            output::line(waited);
        }
    }
    let bucket = &arguments.bucket;
    output::note(format_args!(
        "bucket {bucket} stays; remove it and its data with: ringfort bucket rm {bucket}"
    ));
    judge(&tally).and_then(|()| waited.judge())
}

/// Sees to it that the bucket is there; whether it was made now. A token for devices suffices where
/// it is there.
async fn prepare(client: &Client, bucket: &str) -> Result<bool, Failure> {
    let bucket_path = format!("/v1/buckets/{}", escape(bucket.as_bytes()));
    let shown = client
        .send(Method::GET, &bucket_path, &[], full_body(""))
        .await?;
    match shown.head.status {
        StatusCode::NOT_FOUND => {
            let lww = PutBucketRequest {
                kind: Some("lww".to_owned()),
                ..PutBucketRequest::default()
            };
            client.tell(Method::PUT, &bucket_path, &lww).await?;
            output::note(format_args!("bucket {bucket} is new, of kind lww"));
            Ok(true)
        }
        // A device's token may not see definitions; whether there is a bucket shows with the first
        // value.
        StatusCode::FORBIDDEN => {
            let path = format!("/v1/kv/{}/device-0", escape(bucket.as_bytes()));
            let mut first = client.send(Method::GET, &path, &[], full_body("")).await?;
            let mut body = Vec::new();
            while let Some(piece) = first.piece().await? {
                body.extend_from_slice(&piece);
            }
            if serde_json::from_slice(&body)
                .is_ok_and(|it: ProblemDocument| it.code == "no_such_bucket")
            {
                let message = format!(
                    "there is no bucket {bucket}, and this token may not make one; nothing was changed. Make it as an \
                     owner with: ringfort bucket create {bucket} --kind lww"
                );
                return Err(Failure::new(Exit::NoInput, message));
            }
            Ok(false)
        }
        _shown_or_refused => {
            if read::<BucketView>(&shown.json().await?)?.kind != "lww" {
                let message = format!(
                    "a load run needs a bucket of kind lww, which {bucket} is not; nothing was changed. Name another with \
                     --bucket; a missing one is created"
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            output::note(format_args!(
                "bucket {bucket} is there already; its keys device-… are overwritten"
            ));
            Ok(false)
        }
    }
}

/// Runs to the end or until Ctrl-C, with the figures so far on standard error.
async fn measure(
    run: Run<'_>,
    waiters: &waiters::Waiters<'_>,
    waiting: usize,
    length: Duration,
) -> Result<Tally, Failure> {
    let interrupted = tokio::select! {
        worked = run.work_off() => {
            worked.map_err(|error| Failure::io("waiting for a request's time", &error))?;
            false
        }
        _ = tokio::signal::ctrl_c() => true,
        never = waiters.run(waiting) => match never {},
        never = show_progress(&run, length) => match never {},
    };
    Ok(run.end(interrupted))
}

async fn show_progress(run: &Run<'_>, length: Duration) -> std::convert::Infallible {
    let bar = ProgressBar::new(time::millis(length));
    if let Ok(style) = ProgressStyle::with_template("[{wide_bar}] {msg} {eta}") {
        bar.set_style(style);
    }
    let _cleared = Cleared(bar.clone());
    let plain = !output::is_terminal();
    let mut every = tokio::time::interval(BAR_EVERY);
    for look in 0..=u64::MAX {
        every.tick().await;
        if look == 0 {
            continue;
        }
        bar.set_position(time::millis(run.elapsed()));
        let figures = run.so_far(|tally| {
            let answers = tally.answers();
            let p99 = milliseconds(tally.latency_us(99.0));
            format!(
                "{answers} answered, {:.0}/s, p99 {p99}, {} failed",
                tally.rate(),
                tally.failures()
            )
        });
        if plain && look.is_multiple_of(PLAIN_EVERY) {
            output::note(format_args!("{} s: {figures}", run.elapsed().as_secs()));
        }
        bar.set_message(figures);
    }
    std::future::pending().await
}

/// Takes the bar off the terminal, however the run ends.
struct Cleared(ProgressBar);

impl Drop for Cleared {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

fn judge(tally: &Tally) -> Done {
    let troubled = tally.failures() + tally.missed;
    match tally.verdict() {
        Verdict::Good => Ok(()),
        Verdict::Marred => Err(Failure::new(
            Exit::CheckWarned,
            format!("{troubled} requests failed or were missed: no more than one in a thousand"),
        )),
        Verdict::Failed => Err(Failure::new(
            Exit::CheckFailed,
            format!(
                "{troubled} requests failed or were missed: more than one in a thousand; ask for fewer with --rate"
            ),
        )),
    }
}
