//! Formats syslog messages according to RFC 5424, and frames each with a length prefix or a
//! trailing line feed (RFC 5425, RFC 6587).
//!
//! Syslog has no acknowledgements, and a successful write proves little. The server's kernel
//! accepts bytes even if the server hangs, and a load balancer accepts them even if the server is
//! down. So messages count as delivered ("confirmed") only if two conditions hold: the connection
//! stays open for at least [`HOLD_DURATION`], and the server closes it promptly once we close our
//! half.

use std::io;
use std::time::Duration;

use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};

use ringfort_base::time::{self, WallTime};
use ringfort_net::call::{ConnectError, Endpoint, EndpointError};
use ringfort_net::client::Stream;
use ringfort_net::roots::{self, RootsError};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::SyslogServer;
use ringfort_runtime::worker;

const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a connection must stay open before its messages count as delivered.
///
/// A load balancer whose server is down closes the connection after a timeout. If that happened
/// just after we close our half, it would look like a confirmation. So this value is chosen such
/// that no common timeout lies between `HOLD_DURATION` and `HOLD_DURATION + CLOSE_TIMEOUT`.
const HOLD_DURATION: Duration = Duration::from_millis(12_500);
/// After we close our half, the server must close its half within this time to confirm the
/// messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Extra time to wait after the close timeout, to measure how late a slow server closes.
const LATE_CLOSE_WAIT: Duration = Duration::from_secs(5);
/// A late close extends the hold duration only if the connection was open for less than this.
const HOLD_DURATION_MAX: Duration = Duration::from_secs(60);
/// We stop writing new messages this long before we close a connection, so that a slow server can
/// finish reading in time.
const SERVER_READ_MARGIN: Duration = Duration::from_millis(2500);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

// Syslog facilities (already multiplied by 8) and severities. A priority is the sum of one of each.
pub(super) const FACILITY_DAEMON: u8 = 3 * 8;
pub(super) const FACILITY_LOG_AUDIT: u8 = 13 * 8;
pub(super) const CRITICAL: u8 = 2;
pub(super) const WARNING: u8 = 4;
pub(super) const NOTICE: u8 = 5;
const DEBUG: u8 = 7;

/// Why messages do not reach the syslog server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SyslogError {
    #[error(transparent)]
    Url(#[from] EndpointError),
    #[error(transparent)]
    CaCertificates(#[from] RootsError),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    ConnectTcp(ConnectError),
    #[error("{source}{}", tls_advice(source))]
    ConnectTls { source: ConnectError },
    #[error("{url}: {source}")]
    Send { url: String, source: io::Error },
}

impl SyslogError {
    pub(super) fn from_send_failure(server: &SyslogServer, source: io::Error) -> Self {
        Self::Send {
            url: server.url.clone(),
            source,
        }
    }
}

/// Formats one message. The JSON body has no line breaks, so text from a user cannot forge a second
/// message.
pub(super) fn format_message(
    priority: u8,
    at_ms: u64,
    machine_name: &str,
    message_id: &str,
    document: &impl Serialize,
) -> String {
    let json = serde_json::to_string(document).unwrap_or_default();
    format!(
        "<{priority}>1 {} {} ringfort - {message_id} - {json}",
        time::rfc3339(at_ms),
        machine_name.replace(' ', "_")
    )
}

/// Formats one message with the current time.
pub(super) fn format_message_now(
    priority: u8,
    machine_name: &str,
    message_id: &str,
    document: &impl Serialize,
) -> String {
    let now_ms = WallTime::now().as_millis();
    format_message(priority, now_ms, machine_name, message_id, document)
}

/// Connection timing, adapted to how the server behaved in earlier connections.
pub(super) struct ServerTiming {
    hold_duration: Duration,
    close_timeout: Duration,
    /// Whether to send keepalive messages, because the server may close idle connections.
    needs_keepalives: bool,
}

impl ServerTiming {
    pub(super) const DEFAULT: Self = Self {
        hold_duration: HOLD_DURATION,
        close_timeout: CLOSE_TIMEOUT,
        needs_keepalives: false,
    };
    pub(super) const WITH_KEEPALIVES: Self = Self {
        needs_keepalives: true,
        ..Self::DEFAULT
    };
}

/// A connection for one batch of messages. After an error, it is unknown which of them the server
/// has received.
pub(super) struct Connection<'c> {
    stream: Box<dyn Stream>,
    uses_line_feed_framing: bool,
    machine_name: &'c str,
    timing: &'c mut ServerTiming,
    opened_at: Instant,
    last_written_at: Instant,
}

impl<'c> Connection<'c> {
    pub(super) async fn open(
        server: &SyslogServer,
        machine_name: &'c str,
        timing: &'c mut ServerTiming,
    ) -> Result<Self, SyslogError> {
        let stream = connect(server).await?;
        let opened_at = Instant::now();
        Ok(Self {
            stream,
            uses_line_feed_framing: server.uses_newline_framing,
            machine_name,
            timing,
            opened_at,
            last_written_at: opened_at,
        })
    }

    pub(super) fn accepts_messages(&self) -> bool {
        self.opened_at.elapsed() + SERVER_READ_MARGIN < self.timing.hold_duration
    }

    pub(super) async fn write(&mut self, messages: &[String]) -> io::Result<()> {
        let frame = |text: &String| {
            if self.uses_line_feed_framing {
                format!("{text}\n")
            } else {
                format!("{} {text}", text.len())
            }
        };
        let frames: String = messages.iter().map(frame).collect();
        if !frames.is_empty() {
            self.last_written_at = Instant::now();
        }

        let write = async {
            self.stream.write_all(frames.as_bytes()).await?;
            self.stream.flush().await
        };
        timeout(WRITE_TIMEOUT, write)
            .await
            .map_err(|_elapsed| stalled_reader_error())?
    }

    /// Keeps the connection open for `duration`. Fails if the server closes it or sends anything
    /// meanwhile.
    pub(super) async fn hold_open(&mut self, duration: Duration) -> io::Result<()> {
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline {
            if self.timing.needs_keepalives && self.last_written_at.elapsed() >= KEEPALIVE_INTERVAL
            {
                let text = serde_json::json!({ "text": "This message keeps the connection open." });
                let keepalive =
                    format_message_now(FACILITY_DAEMON + DEBUG, self.machine_name, "mark", &text);
                self.write(&[keepalive]).await?;
            }

            if timeout_at(
                deadline.min(Instant::now() + KEEPALIVE_INTERVAL),
                self.stream.read_u8(),
            )
            .await
            .is_ok()
            {
                self.timing.needs_keepalives |= self.last_written_at.elapsed() > KEEPALIVE_INTERVAL;
                return Err(refused_error());
            }
        }
        Ok(())
    }

    /// Keeps the connection open until the hold duration has passed, and closes it. Succeeds if the
    /// server has read all messages.
    pub(super) async fn confirm(mut self) -> io::Result<()> {
        self.hold_open(
            self.timing
                .hold_duration
                .saturating_sub(self.opened_at.elapsed()),
        )
        .await?;
        self.close().await
    }

    /// Closes our half of the connection. Succeeds if the server closes its half in time.
    pub(super) async fn close(mut self) -> io::Result<()> {
        let close_started_at = Instant::now();
        let close = async {
            self.stream.shutdown().await?;
            self.stream.read_u8().await
        };
        match timeout(self.timing.close_timeout + LATE_CLOSE_WAIT, close)
            .await
            .map_err(|_elapsed| stalled_reader_error())?
        {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Err(error) => return Err(error),
            Ok(_unexpected_byte) => return Err(refused_error()),
        }

        if close_started_at.elapsed() <= self.timing.close_timeout {
            return Ok(());
        }

        // The close came late: either the server is slow, or a load balancer has timed out. To
        // distinguish them, hold the next connection open for longer than this one. A slow server
        // will then confirm, but a load balancer will close during the hold.
        if self.opened_at.elapsed() < HOLD_DURATION_MAX {
            self.timing.hold_duration = self.opened_at.elapsed() + SERVER_READ_MARGIN;
            self.timing.close_timeout = close_started_at.elapsed() + CLOSE_TIMEOUT;
        }
        Err(io::Error::other(
            "it closes late: the server is slow, which delivery adapts to, or is down behind a load balancer",
        ))
    }
}

fn refused_error() -> io::Error {
    io::Error::other(
        "it does not take the messages; check tls:// or tcp://, the port, its allowed senders, its idle timeout, \
         and any server behind it",
    )
}

fn stalled_reader_error() -> io::Error {
    io::Error::other("it takes the connection, but does not read to the end")
}

/// Connects to the server directly. The allow list and the proxy for the hosted app's outgoing
/// calls do not apply, because an admin has chosen this server.
async fn connect(
    SyslogServer {
        url, authorities, ..
    }: &SyslogServer,
) -> Result<Box<dyn Stream>, SyslogError> {
    let (scheme, address) = url.split_once("://").unwrap_or_default();
    let endpoint = Endpoint::new(&format!("https://{address}"), &[address.to_owned()])?;
    if scheme == "tcp" {
        return Ok(Box::new(
            endpoint
                .connect_tcp()
                .await
                .map_err(SyslogError::ConnectTcp)?,
        ));
    }

    let authorities = authorities.clone();
    let load_roots_task = worker::run_blocking("reading certificate authorities", move || {
        Ok(roots::load(authorities.as_deref()).map(roots::build_store))
    });
    endpoint
        .connect(load_roots_task.await??)
        .await
        .map_err(|source| SyslogError::ConnectTls { source })
}

/// Returns advice for a common error, or an empty string for any other error.
fn tls_advice(error: &ConnectError) -> &'static str {
    match error {
        ConnectError::UnknownIssuer { .. } => "; give its authority in `syslog_ca`",
        // A port without TLS reads the handshake as a message, and never responds.
        ConnectError::Timeout { .. } => {
            "; if the server runs, check tls:// or tcp://, and the port"
        }
        ConnectError::Io { .. }
        | ConnectError::Resolve(_)
        | ConnectError::LinkLocal { .. }
        | ConnectError::Proxy { .. } => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn send(stream: tokio::io::DuplexStream, uses_line_feed_framing: bool) -> io::Result<()> {
        let mut timing = ServerTiming::DEFAULT;
        send_with_timing(&mut timing, stream, uses_line_feed_framing).await
    }

    async fn send_with_timing(
        timing: &mut ServerTiming,
        stream: tokio::io::DuplexStream,
        uses_line_feed_framing: bool,
    ) -> io::Result<()> {
        let opened_at = Instant::now();
        let mut connection = Connection {
            stream: Box::new(stream),
            uses_line_feed_framing,
            machine_name: "n1",
            timing,
            opened_at,
            last_written_at: opened_at,
        };
        connection
            .write(&[format_message(
                FACILITY_LOG_AUDIT + NOTICE,
                1500,
                "n1",
                "audit",
                &"ä\n",
            )])
            .await?;
        connection.confirm().await
    }

    #[tokio::test(start_paused = true)]
    async fn frame_has_a_length_prefix_or_a_trailing_line_feed() {
        let message = r#"<109>1 1970-01-01T00:00:01.500Z n1 ringfort - audit - "ä\n""#;
        for (uses_line_feed_framing, frame) in [
            (false, format!("60 {message}")),
            (true, format!("{message}\n")),
        ] {
            let (client_end, mut server_end) = tokio::io::duplex(64);
            let serve = async move {
                let mut text = String::new();
                server_end.read_to_string(&mut text).await.unwrap();
                text
            };
            assert_eq!(
                tokio::join!(send(client_end, uses_line_feed_framing), serve).1,
                frame
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_server_that_reads_to_the_end_confirms() {
        for (bytes_to_read, reply, should_confirm) in [
            (u64::MAX, "", true),
            (3, "", false),
            (u64::MAX, "HTTP/1.1 400", false),
        ] {
            let (client_end, mut server_end) = tokio::io::duplex(64);
            let serve = async move {
                (&mut server_end)
                    .take(bytes_to_read)
                    .read_to_end(&mut Vec::new())
                    .await
                    .unwrap();
                server_end.write_all(reply.as_bytes()).await.unwrap();
            };
            assert_eq!(
                tokio::join!(send(client_end, false), serve).0.is_ok(),
                should_confirm,
                "{bytes_to_read} {reply}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn load_balancer_timeout_is_not_taken_as_a_confirmation() {
        for timeout_s in [1, 3, 10, 12, 15, 18, 20, 60] {
            let mut timing = ServerTiming::DEFAULT;
            for _ in 0..3 {
                let (client_end, server_end) = tokio::io::duplex(4096);
                let load_balancer = async move {
                    tokio::time::sleep(Duration::from_secs(timeout_s)).await;
                    drop(server_end);
                };
                assert!(
                    tokio::join!(
                        send_with_timing(&mut timing, client_end, false),
                        load_balancer
                    )
                    .0
                    .is_err(),
                    "{timeout_s}"
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_with_an_idle_timeout_or_a_slow_close_confirms_from_the_second_connection_on()
    {
        for seconds in [[5, 0], [10, 0], [60, 3], [60, 6]] {
            let [idle_timeout, close_delay] = seconds.map(Duration::from_secs);
            let mut timing = ServerTiming::DEFAULT;

            for should_confirm in [false, true, true] {
                let (client_end, mut server_end) = tokio::io::duplex(64);
                let serve = async move {
                    while let Ok(Ok(_)) = timeout(idle_timeout, server_end.read_u8()).await {}
                    tokio::time::sleep(close_delay).await;
                };
                assert_eq!(
                    tokio::join!(send_with_timing(&mut timing, client_end, false), serve)
                        .0
                        .is_ok(),
                    should_confirm,
                    "{seconds:?}"
                );
            }
        }
    }
}
