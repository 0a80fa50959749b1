//! The talk with the site's relay: TLS, login, its size limit, one mail. Each step has its own time limit.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use lettre::message::Mailbox;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{Certificate, CertificateStore, SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Ehlo, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, MailBodyParameter, MailParameter};

use super::MailOptions;
use crate::worker;
use ringfort_net::resolve;
use ringfort_net::roots;

/// For each answer before the mail itself. Giving up there is safe, and alarms wait behind a relay that stalls.
pub(super) const COMMAND_PATIENCE: Duration = Duration::from_secs(30);
/// For the answer to a whole mail: who gives up early sends it twice (RFC 5321 §4.5.3.2.6).
const MAIL_PATIENCE: Duration = Duration::from_secs(600);
/// Nothing depends on the answer to `QUIT`.
const QUIT_PATIENCE: Duration = Duration::from_secs(1);

/// A connection to the relay, after TLS.
pub(super) struct Relay {
    connection: SmtpConnection,
    options: MailOptions,
}

impl Relay {
    /// Connects, and does `work` on a thread that may wait. The error says why the relay was not reached.
    pub(super) async fn with<T: Send + 'static>(
        options: &MailOptions,
        patience: Duration,
        work: impl FnOnce(&mut Self) -> T + Send + 'static,
    ) -> Result<T, String> {
        let (host, port, is_wrapped) = options.place().ok_or("`mail_server` is no address")?;
        let (addresses, options) = (resolve::resolve(&host, port).await.map_err(words)?, options.clone());
        let talking = move || {
            let mut last = "the relay has no address".to_owned();
            for address in addresses {
                match connect(&options, &host, address, is_wrapped, patience) {
                    Ok(connection) => return Ok(Ok(work(&mut Self { connection, options }))),
                    Err(why) => last = why,
                }
            }
            Ok(Err(last))
        };
        worker::block("sending a mail", talking).await.map_err(words)?
    }

    /// Bytes of the largest mail that it takes, where it says so (RFC 1870).
    pub(super) fn size_limit(&mut self) -> Option<usize> {
        let answer = self.connection.command(Ehlo::new(ClientId::default())).ok()?;
        let limit =
            answer.message().find_map(|line| line.to_ascii_uppercase().strip_prefix("SIZE ")?.trim().parse().ok());
        limit.filter(|limit| *limit > 0)
    }

    /// Logs in, and gives it a mail for one person.
    pub(super) fn send(&mut self, to: &str, mail: &[u8]) -> Result<(), String> {
        let Self { connection, options } = self;
        if let Some(password) = options.password()? {
            connection.auth(DEFAULT_MECHANISMS, &Credentials::new(options.user.clone(), password)).map_err(said)?;
        }
        let address = |text: &str| text.parse::<Mailbox>().map(|mailbox| mailbox.email).map_err(words);
        let (from, to) = (address(&options.from)?, address(to)?);
        let parameters = [
            (!format!("{from}{to}").is_ascii()).then_some(MailParameter::SmtpUtfEight),
            (!mail.is_ascii()).then_some(MailParameter::Body(MailBodyParameter::EightBitMime)),
        ];
        connection.command(Mail::new(Some(from), parameters.into_iter().flatten().collect())).map_err(said)?;
        connection.command(Rcpt::new(to, Vec::new())).map_err(said)?;
        connection.command(Data).map_err(said)?;
        connection.set_timeout(Some(MAIL_PATIENCE)).map_err(words)?;
        connection.message(mail).map(drop).map_err(said)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if self.connection.set_timeout(Some(QUIT_PATIENCE)).is_ok() {
            self.connection.abort();
        }
    }
}

impl MailOptions {
    /// Blocks.
    pub(in crate::diagnostics) fn password(&self) -> Result<Option<String>, String> {
        let Some(file) = &self.password_file else { return Ok(None) };
        let text = fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
        Ok(Some(text.lines().next().unwrap_or_default().to_owned()))
    }
}

fn connect(
    options: &MailOptions,
    host: &str,
    address: SocketAddr,
    is_wrapped: bool,
    patience: Duration,
) -> Result<SmtpConnection, String> {
    let tls = || {
        let roots = roots::load(options.authorities.as_deref());
        let mut tls = TlsParameters::builder(host.to_owned()).certificate_store(CertificateStore::None);
        for root in roots.map_err(|error| format!("{error}; name a file of them in `mail_ca`"))? {
            tls = tls.add_root_certificate(Certificate::from_der(root.to_vec()).map_err(words)?);
        }
        tls.build_rustls().map_err(words)
    };
    let (wrapped, me) = (is_wrapped.then(tls).transpose()?, ClientId::default());
    let mut connection = SmtpConnection::connect(address, Some(patience), &me, wrapped.as_ref(), None).map_err(said)?;
    // On loopback nobody listens on the way.
    let may_be_plain = address.ip().is_loopback() && options.user.is_empty();
    if !is_wrapped && (connection.can_starttls() || !may_be_plain) {
        connection.starttls(&tls()?, &me).map_err(said)?;
    }
    Ok(connection)
}

fn words(error: impl ToString) -> String {
    error.to_string()
}

/// The system calls a time limit that ran out "resource temporarily unavailable".
fn said(error: lettre::transport::smtp::Error) -> String {
    let source = std::error::Error::source(&error).and_then(|source| source.downcast_ref::<std::io::Error>());
    let is_late = source.is_some_and(|source| source.kind() == std::io::ErrorKind::WouldBlock);
    if is_late { "the relay did not answer in time".to_owned() } else { error.to_string() }
}
