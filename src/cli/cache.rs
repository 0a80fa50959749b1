//! `ringfort cache`: prints a cached result. On a cache miss, it runs a command to compute the
//! result.

use std::process::{Command, Stdio};

use clap::Args;
use hyper::{Method, StatusCode};

use crate::client::{Client, with_query, with_segments};
use crate::output;
use crate::output::{CommandResult, Failure};
use ringfort_base::exit::Exit;
use ringfort_net::client::full_body;

/// On a cache miss, the node returns a ticket in this header: the permission to compute the result.
/// The client must send the ticket back when it stores the computed result.
const TICKET_HEADER: &str = "ringfort-ticket";
/// The maximum number of times that the result is computed. The computation is repeated if a source
/// key (`--of`) changes while it runs.
const ATTEMPTS_MAX: usize = 5;

#[derive(Args, Debug)]
pub struct CacheArguments {
    /// The bucket that holds the cached results
    bucket: String,
    /// The id of this result
    id: String,
    /// A key that the result depends on; may be repeated
    #[arg(long, value_name = "BUCKET/KEY")]
    of: Vec<String>,
    /// How long a newly computed result stays cached [default: the bucket's TTL]
    #[arg(long)]
    ttl: Option<String>,
    /// The command whose output is the result. It runs only on a cache miss
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

fn compute(command: &[String]) -> Result<Vec<u8>, Failure> {
    let program = command.first().map_or("", String::as_str);
    let process_output = Command::new(program)
        .args(command.iter().skip(1))
        .stderr(Stdio::inherit())
        .output();
    let process_output = process_output.map_err(|error| Failure::io(program, &error))?;

    if !process_output.status.success() {
        return Err(Failure::bad_data(format!(
            "{program} failed ({}); nothing was stored",
            process_output.status
        )));
    }
    Ok(process_output.stdout)
}

/// Computes and stores a result. Returns `None` if a source key (`--of`) changed during the
/// computation.
async fn compute_and_store(
    client: &Client,
    path: &str,
    ticket: &str,
    command: &[String],
) -> Result<Option<Vec<u8>>, Failure> {
    let computed_bytes = compute(command)?;
    let response = client
        .send(
            Method::PUT,
            path,
            &[(TICKET_HEADER, ticket)],
            full_body(computed_bytes.clone()),
        )
        .await?;

    if response.head.status == StatusCode::CONFLICT {
        return Ok(None);
    }
    response.bytes().await.map(|_body| Some(computed_bytes))
}

pub async fn cache(
    client: &Client,
    CacheArguments {
        bucket,
        id,
        of,
        ttl,
        command,
    }: &CacheArguments,
) -> CommandResult {
    let mut parameters = vec![("wait", Some("5m")), ("ttl", ttl.as_deref())];
    parameters.extend(
        of.iter()
            .map(|source_key| ("of", Some(source_key.as_str()))),
    );
    let path = with_query(&with_segments("/v1/cache", &[bucket, id]), &parameters);

    for _ in 0..ATTEMPTS_MAX {
        let response = client.send_get(&path).await?;
        let Some(ticket) = response.header(TICKET_HEADER) else {
            return output::print_raw(&response.bytes().await?);
        };

        match compute_and_store(client, &path, ticket, command).await {
            Ok(Some(computed_bytes)) => return output::print_raw(&computed_bytes),
            Ok(None) => {}
            Err(failure) => {
                // Release the ticket, so that another client can compute the result. If this
                // request fails, the ticket expires by itself.
                let _release_result = client
                    .send(
                        Method::DELETE,
                        &path,
                        &[(TICKET_HEADER, ticket)],
                        full_body(""),
                    )
                    .await;
                return Err(failure);
            }
        }
    }

    Err(Failure::new(
        Exit::TryAgain,
        format!(
            "a source key changed during each of {ATTEMPTS_MAX} computations; nothing was stored"
        ),
    ))
}
