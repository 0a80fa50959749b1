//! `ringfort restart` and `ringfort certificate`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use hyper::Method;

use crate::client::{Client, escape};
use crate::output::{Done, Failure};
use crate::{output, secret};
use ringfort_api::cluster::Members;
use ringfort_api::machine::UploadCertificateRequest;
use ringfort_base::exit::Exit;
use ringfort_base::limits::PEM_BYTES_MAX;
use ringfort_base::time;
use ringfort_cluster::members::{Liveness, ServingState};
use ringfort_diagnostics::inside::Inside;
use ringfort_proto::control::operations::RESTART_GAP_MS;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A restart can take long, because a stop waits for open requests and a start replays the journal.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Subcommand, Debug)]
pub enum CertificateCommand {
    /// Show this certificate to new connections of one machine
    #[command(visible_alias = "upload")]
    Set {
        /// PEM text, with the intermediate certificates after it
        certificate: PathBuf,
        /// The private key as PEM text, unless the first file has it too
        key: Option<PathBuf>,
    },
    /// Go back to the certificate that the cluster issues
    #[command(visible_alias = "remove")]
    Rm,
}

pub async fn certificate(client: &Client, command: &CertificateCommand, as_json: bool) -> Done {
    let CertificateCommand::Set { certificate, key } = command else {
        client.delete("/v1/certificate").await?;
        output::note("new connections are shown the certificate that the cluster issues");
        return Ok(());
    };

    let read = |path: &Path| {
        secret::read_whole(path, PEM_BYTES_MAX)
            .map(|bytes| String::from_utf8_lossy(&bytes).replace('\0', ""))
    };
    let certificate = read(certificate)?;
    let files = UploadCertificateRequest {
        certificate,
        key: key.as_deref().map(read).transpose()?.unwrap_or_default(),
    };

    let response = client.put("/v1/certificate", &files).await?;
    if as_json {
        output::json(&response)
    } else {
        output::note("new connections are shown the new certificate")
    }
    Ok(())
}

/// Returns when the machine serves again, so that a script can go on with the next one.
///
/// # Errors
/// The restart is refused, or the machine does not come back.
pub async fn restart(client: &Client, machine: &str) -> Done {
    let path = format!("/v1/members/{}", escape(machine.as_bytes()));
    let requested_at = time::mono();
    client
        .request(Method::POST, &format!("{path}/restart"))
        .await?;
    output::note(format_args!("{machine} restarts ..."));

    tokio::time::sleep(Duration::from_millis(RESTART_GAP_MS)).await;
    while requested_at.elapsed() < RESTART_TIMEOUT {
        if has_restarted(client, &path, requested_at.elapsed()).await == Some(true) {
            output::note(format_args!("{machine} serves again"));
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    Err(Failure::new(
        Exit::Unavailable,
        format!("{machine} is not back after 5 minutes; see `ringfort status`"),
    ))
}

/// Whether the machine runs a new process that is up, and is serving or drained. Returns `None` if
/// its state cannot be read.
async fn has_restarted(client: &Client, path: &str, since_request: Duration) -> Option<bool> {
    let inside: Inside = client.get(&format!("{path}/inside")).await.ok()?;
    let Members { members } = client.get("/v1/members").await.ok()?;
    let member = members.iter().find(|member| member.id.0 == inside.node)?;

    let is_new = inside.process.uptime_s <= since_request.as_secs();
    Some(
        is_new
            && member.state == Liveness::Up
            && (member.serving == ServingState::Yes || member.drain.is_some()),
    )
}
