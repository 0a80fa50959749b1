//! `ringfort restart` restarts one machine of the cluster. `ringfort certificate` sets or removes a
//! machine's custom HTTPS certificate.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use hyper::Method;

use crate::client::{Client, escape};
use crate::output::{CommandResult, Failure};
use crate::{output, secret};
use ringfort_api::cluster::Members;
use ringfort_api::machine::UploadCertificateRequest;
use ringfort_base::exit::Exit;
use ringfort_base::limits::PEM_BYTES_MAX;
use ringfort_base::time;
use ringfort_cluster::members::{Liveness, ServingState};
use ringfort_diagnostics::inside::Inside;
use ringfort_proto::control::operations::MIN_RESTART_INTERVAL_MS;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for a machine to serve again. A restart can be slow: shutdown waits for
/// requests in progress, and startup replays the journal.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Subcommand, Debug)]
pub enum CertificateCommand {
    /// Make one machine present this certificate to new HTTPS connections
    #[command(visible_alias = "upload")]
    Set {
        /// A PEM file with the certificate, followed by any intermediate certificates
        certificate: PathBuf,
        /// A PEM file with the private key, unless the certificate file contains it
        key: Option<PathBuf>,
    },
    /// Remove the custom certificate, and use the cluster-issued certificate again
    #[command(visible_alias = "remove")]
    Rm,
}

pub async fn certificate(
    client: &Client,
    command: &CertificateCommand,
    as_json: bool,
) -> CommandResult {
    let CertificateCommand::Set { certificate, key } = command else {
        client.delete("/v1/certificate").await?;
        output::note("new connections are shown the certificate that the cluster issues");
        return Ok(());
    };

    let read_pem = |path: &Path| {
        secret::read_bytes(path, PEM_BYTES_MAX)
            .map(|bytes| String::from_utf8_lossy(&bytes).replace('\0', ""))
    };
    let certificate = read_pem(certificate)?;
    let request = UploadCertificateRequest {
        certificate,
        private_key: key
            .as_deref()
            .map(read_pem)
            .transpose()?
            .unwrap_or_default(),
    };

    let response = client.put("/v1/certificate", &request).await?;
    if as_json {
        output::json(&response)
    } else {
        output::note("new connections are shown the new certificate")
    }
    Ok(())
}

/// Restarts a machine. Returns when it serves again, so that a script can then restart the next
/// machine.
///
/// # Errors
/// Fails if the restart is refused, or if the machine does not come back in time.
pub async fn restart(client: &Client, machine: &str) -> CommandResult {
    let member_path = format!("/v1/members/{}", escape(machine.as_bytes()));
    let requested_at = time::mono();
    client
        .request(Method::POST, &format!("{member_path}/restart"))
        .await?;
    output::note(format_args!("{machine} restarts ..."));

    tokio::time::sleep(Duration::from_millis(MIN_RESTART_INTERVAL_MS)).await;
    while requested_at.elapsed() < RESTART_TIMEOUT {
        if has_restarted(client, &member_path, requested_at.elapsed()).await == Some(true) {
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

/// Whether the machine is up with a process that started after the restart request, and either
/// serves clients or is drained. Returns `None` if the machine's state cannot be read.
async fn has_restarted(
    client: &Client,
    member_path: &str,
    time_since_request: Duration,
) -> Option<bool> {
    let node_diagnostics: Inside = client.get(&format!("{member_path}/inside")).await.ok()?;
    let Members { members } = client.get("/v1/members").await.ok()?;
    let member = members
        .iter()
        .find(|member| member.id.0 == node_diagnostics.node)?;

    let is_new_process = node_diagnostics.process.uptime_s <= time_since_request.as_secs();
    Some(
        is_new_process
            && member.state == Liveness::Up
            && (member.serving == ServingState::Yes || member.drain.is_some()),
    )
}
