//! `ringfort cache`: prints a cached result, and runs a command to compute a missing one.

use std::process::{Command, Stdio};

use clap::Args;
use hyper::{Method, StatusCode};

use crate::client::{Client, escape};
use crate::output;
use crate::output::{Done, Failure};
use crate::transfer::with_query;
use ringfort_base::exit::Exit;
use ringfort_net::client::full_body;

const TICKET: &str = "ringfort-ticket";
/// Computations whose sources change meanwhile.
const TRIES_MAX: usize = 5;

#[derive(Args, Debug)]
pub struct CacheArguments {
    /// The bucket of the results
    bucket: String,
    /// The id of this result
    id: String,
    /// A key that the result depends on; repeat it for each
    #[arg(long, value_name = "BUCKET/KEY")]
    of: Vec<String>,
    /// How long a new result is kept [default: the bucket's TTL]
    #[arg(long)]
    ttl: Option<String>,
    /// The command whose output is the result. It runs only on a miss
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

fn compute(command: &[String]) -> Result<Vec<u8>, Failure> {
    let program = command.first().map_or("", String::as_str);
    let ran = Command::new(program)
        .args(command.iter().skip(1))
        .stderr(Stdio::inherit())
        .output();
    let ran = ran.map_err(|error| Failure::io(program, &error))?;
    if !ran.status.success() {
        return Err(Failure::new(
            Exit::BadData,
            format!("{program} failed ({}); nothing was stored", ran.status),
        ));
    }
    Ok(ran.stdout)
}

fn print(result: &[u8]) -> Done {
    output::raw(result).map_err(|error| Failure::io("standard output", &error))
}

/// Computes and stores a result; none if a source has changed meanwhile.
async fn fill(
    client: &Client,
    path: &str,
    ticket: &str,
    command: &[String],
) -> Result<Option<Vec<u8>>, Failure> {
    let result = compute(command)?;
    let stored = client
        .send(
            Method::PUT,
            path,
            &[(TICKET, ticket)],
            full_body(result.clone()),
        )
        .await?;
    if stored.head.status == StatusCode::CONFLICT {
        return Ok(None);
    }
    stored.bytes().await.map(|_receipt| Some(result))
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
) -> Done {
    let mut parameters = vec![("wait", Some("5m")), ("ttl", ttl.as_deref())];
    parameters.extend(of.iter().map(|source| ("of", Some(source.as_str()))));
    let path = with_query(
        &format!(
            "/v1/cache/{}/{}",
            escape(bucket.as_bytes()),
            escape(id.as_bytes())
        ),
        &parameters,
    );
    for _ in 0..TRIES_MAX {
        let answer = client.send(Method::GET, &path, &[], full_body("")).await?;
        let Some(ticket) = answer.header(TICKET) else {
            return print(&answer.bytes().await?);
        };
        match fill(client, &path, ticket, command).await {
            Ok(Some(result)) => return print(&result),
            Ok(None) => {}
            Err(failure) => {
                let _else_it_ends_by_the_clock = client
                    .send(Method::DELETE, &path, &[(TICKET, ticket)], full_body(""))
                    .await;
                return Err(failure);
            }
        }
    }
    Err(Failure::new(
        Exit::TryAgain,
        format!("a source key changed during each of {TRIES_MAX} computations; nothing was stored"),
    ))
}
