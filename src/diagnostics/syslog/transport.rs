//! Writes messages of RFC 5424, and sends them with their length in front (RFC 5425, RFC 6587).
//!
//! Syslog has no acknowledgements, and a kernel accepts bytes for a server that hangs. So each batch has its own connection.
//! We close our half, and the server closes its own when it has read to the end. One that dies before resets the connection.

use std::io;
use std::time::Duration;

use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use ringfort_base::time;
use ringfort_net::call::Endpoint;
use ringfort_net::client::Stream;
use ringfort_net::roots;
use ringfort_runtime::settings::SyslogServer;
use ringfort_runtime::worker;

const PATIENCE: Duration = Duration::from_secs(20);
/// A server that closes within this time has not waited for our end, as when it refuses this sender.
const HELD_OPEN: Duration = Duration::from_millis(200);

/// Facilities and severities, which add up to a priority.
pub(super) const DAEMON: u8 = 3 * 8;
pub(super) const LOG_AUDIT: u8 = 13 * 8;
pub(super) const CRITICAL: u8 = 2;
pub(super) const WARNING: u8 = 4;
pub(super) const NOTICE: u8 = 5;

/// JSON has no line breaks, so no user's text can pass for another message.
pub(super) fn frame(priority: u8, at_ms: u64, machine: &str, kind: &str, document: &impl Serialize) -> String {
    let json = serde_json::to_string(document).unwrap_or_default();
    let message =
        format!("<{priority}>1 {} {} ringfort - {kind} - {json}", time::rfc3339(at_ms), machine.replace(' ', "_"));
    format!("{} {message}", message.len())
}

/// After an error the server may have any part of the frames.
pub(super) async fn send(server: &SyslogServer, frames: &str) -> Result<(), String> {
    let stream = connect(server).await?;
    let late = |_| Err(io::Error::other("it takes the connection, but does not read to the end"));
    timeout(PATIENCE, hand_over(stream, frames))
        .await
        .unwrap_or_else(late)
        .map_err(|why| format!("{}: {why}", server.url))
}

/// An admin chooses this server, as the mail relay, so neither `may_call` nor the proxy applies.
async fn connect(SyslogServer { url, authorities }: &SyslogServer) -> Result<Box<dyn Stream>, String> {
    let (scheme, address) = url.split_once("://").unwrap_or_default();
    let endpoint = Endpoint::new(&format!("https://{address}"), &[address.to_owned()])?;
    if scheme == "tcp" {
        return Ok(Box::new(endpoint.reach().await?));
    }
    let given = authorities.clone();
    let loaded =
        worker::block("reading certificate authorities", move || Ok(roots::load(given.as_deref()).map(roots::store)));
    endpoint.connect(loaded.await.map_err(|error| error.to_string())??).await.map_err(advised)
}

fn advised(why: String) -> String {
    if why.contains("UnknownIssuer") {
        return why + "; give its authority in `syslog_ca`";
    }
    // A port without TLS takes the handshake for a message, and stays silent.
    if why.ends_with("no answer") { why + "; if the server runs, check tls:// or tcp://, and the port" } else { why }
}

async fn hand_over(mut stream: Box<dyn Stream>, frames: &str) -> io::Result<()> {
    let refuses =
        || io::Error::other("it does not take the messages; check tls:// or tcp://, the port, and its allowed senders");
    stream.write_all(frames.as_bytes()).await?;
    stream.flush().await?;
    if timeout(HELD_OPEN, stream.read_u8()).await.is_ok() {
        return Err(refuses());
    }
    stream.shutdown().await?;
    match stream.read_u8().await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        Err(error) => Err(error),
        Ok(_no_syslog_server_answers) => Err(refuses()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_counts_bytes_and_has_one_line() {
        let frame = frame(LOG_AUDIT + NOTICE, 1500, "n1", "audit", &"ä\n");
        assert_eq!(frame, r#"60 <109>1 1970-01-01T00:00:01.500Z n1 ringfort - audit - "ä\n""#);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_server_that_reads_to_the_end_confirms() {
        for (reads, answer, confirms) in [(u64::MAX, "", true), (3, "", false), (u64::MAX, "HTTP/1.1 400", false)] {
            let (ours, mut theirs) = tokio::io::duplex(64);
            let serve = async move {
                (&mut theirs).take(reads).read_to_end(&mut Vec::new()).await.unwrap();
                theirs.write_all(answer.as_bytes()).await.unwrap();
            };
            assert_eq!(
                tokio::join!(hand_over(Box::new(ours), "5 hello"), serve).0.is_ok(),
                confirms,
                "{reads} {answer}"
            );
        }
    }
}
