//! Runs an SMTP session with the customer's mail relay: sets up TLS, logs in, queries the size
//! limit, and sends one mail. Each step has its own timeout.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use lettre::message::Mailbox;
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{
    Certificate, CertificateStore, SmtpConnection, TlsParameters,
};
use lettre::transport::smtp::commands::{Data, Ehlo, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, MailBodyParameter, MailParameter};
use ringfort_proto::privacy::mark_private;

use ringfort_net::resolve;
use ringfort_net::roots::{self, RootsError};
use ringfort_runtime::settings::mail::{
    MailOptions, SmtpSecurity, check_login_uses_tls, parse_relay_url,
};
use ringfort_runtime::worker;

/// The timeout for each reply before the message body is sent. It is short, because a stalled relay
/// delays alarms. A timeout before the body is safe to retry, because the relay does not have the
/// mail yet.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the reply after the message body. It is long to avoid duplicates: the relay may
/// already have accepted the mail, so a retry after a timeout could deliver it twice (RFC 5321
/// §4.5.3.2.6).
const BODY_REPLY_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout for `QUIT` is short, because nothing depends on its reply.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a mail failed, classified by how to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// No mail can be sent now, for example because the relay cannot be reached.
    Unreachable,
    /// The login failed, so no mail can be sent, and each further attempt may lock the account.
    Login,
    /// This mail failed temporarily, for example with a 4xx reply.
    Deferred,
    /// This mail failed permanently, for example with a 5xx reply. RFC 5321 §4.2.1 says not to
    /// retry it.
    Rejected,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub(crate) struct RelayFailure {
    pub kind: FailureKind,
    pub why: String,
}

impl FailureKind {
    fn with_reason(self, why: impl ToString) -> RelayFailure {
        RelayFailure {
            kind: self,
            why: why.to_string(),
        }
    }
}

/// A connection to the relay. The TLS handshake, if any, is already complete.
pub(crate) struct Relay {
    connection: SmtpConnection,
    options: MailOptions,
}

impl Relay {
    /// Connects to the relay, and runs `work` with the connection on a blocking thread.
    pub async fn with_session<T: Send + 'static>(
        options: &MailOptions,
        timeout: Duration,
        work: impl FnOnce(&mut Self) -> Result<T, RelayFailure> + Send + 'static,
    ) -> Result<T, RelayFailure> {
        let unreachable_error = |why: String| {
            FailureKind::Unreachable
                .with_reason(format!("the relay is not reached: {}", mark_private(&why)))
        };
        let (host, port, security) = parse_relay_url(&options.relay_url)
            .ok_or_else(|| FailureKind::Unreachable.with_reason("`mail_server` is no address"))?;
        // Refuse to send the password without TLS. Cluster-wide settings were already checked when
        // they were stored, but settings from a configuration file were not.
        check_login_uses_tls(&options.relay_url, &options.user)
            .map_err(|why| FailureKind::Login.with_reason(why))?;

        let addresses = resolve::resolve(&host, port)
            .await
            .map_err(|error| unreachable_error(error.to_string()))?;
        let options = options.clone();
        let run_session = move || {
            let mut last_error = "it has no address".to_owned();
            for address in addresses {
                let connector = Connector {
                    options: &options,
                    host: &host,
                    address,
                    security,
                    timeout,
                };
                match connector.connect() {
                    Ok(connection) => {
                        return Ok(work(&mut Self {
                            connection,
                            options,
                        }));
                    }
                    Err(error) => last_error = error.to_string(),
                }
            }
            Ok(Err(unreachable_error(last_error)))
        };
        worker::run_blocking("sending a mail", run_session)
            .await
            .map_err(|error| FailureKind::Unreachable.with_reason(error))?
    }

    /// Returns the parameters of the extension `keyword` in the relay's EHLO reply.
    fn extension_parameters(&mut self, keyword: &str) -> Option<String> {
        let reply = self
            .connection
            .command(Ehlo::new(ClientId::Domain(self.options.helo_name.clone())))
            .ok()?;
        reply.message().find_map(|line| {
            Some(
                line.to_ascii_uppercase()
                    .strip_prefix(keyword)?
                    .trim()
                    .to_owned(),
            )
        })
    }

    /// Returns the relay's mail size limit in bytes, if the relay announces one (RFC 1870).
    pub(super) fn size_limit(&mut self) -> Option<usize> {
        self.extension_parameters("SIZE ")?
            .parse()
            .ok()
            .filter(|limit| *limit > 0)
    }

    /// Logs in, if a user is configured.
    pub(super) fn log_in(&mut self) -> Result<(), RelayFailure> {
        if self.options.user.is_empty() {
            return Ok(());
        }

        let password = self
            .options
            .password()
            .map_err(|why| FailureKind::Login.with_reason(why))?;
        let password = password.ok_or_else(|| {
            FailureKind::Login.with_reason("`mail_user` is set, and no password for this relay")
        })?;

        if self
            .connection
            .server_info()
            .get_auth_mechanism(DEFAULT_MECHANISMS)
            .is_none()
        {
            let offered_mechanisms = self
                .extension_parameters("AUTH ")
                .unwrap_or_else(|| "no login".to_owned());
            let why = format!(
                "the relay offers {offered_mechanisms}, and Ringfort logs in by PLAIN or LOGIN; use a connector without a login"
            );
            return Err(FailureKind::Login.with_reason(why));
        }

        let result = self.connection.auth(
            DEFAULT_MECHANISMS,
            &Credentials::new(self.options.user.clone(), password),
        );
        let Err(error) = result else {
            return Ok(());
        };

        let reason = mark_private(&describe_error(&error));
        match error.status() {
            Some(code) if error.is_permanent() => Err(FailureKind::Login.with_reason(format!(
                "the relay refused the user or the password ({code}): {reason}"
            ))),
            Some(_) | None => Err(FailureKind::Unreachable
                .with_reason(format!("the login at the relay failed: {reason}"))),
        }
    }

    /// Logs in and sends a mail to one recipient.
    pub(super) fn send(&mut self, to: &str, mail: &[u8]) -> Result<(), RelayFailure> {
        self.send_with_timeout(BODY_REPLY_TIMEOUT, to, mail)
    }

    /// Works like [`Self::send`], but waits at most `timeout` for the reply after the message body.
    pub(super) fn send_with_timeout(
        &mut self,
        timeout: Duration,
        to: &str,
        mail: &[u8],
    ) -> Result<(), RelayFailure> {
        self.send_envelope(&[to.to_owned()], !mail.is_ascii())?;
        self.connection
            .command(Data)
            .map_err(|error| classify_error(&error))?;
        self.connection
            .set_timeout(Some(timeout))
            .map_err(|error| FailureKind::Deferred.with_reason(error))?;
        self.connection
            .message(mail)
            .map(drop)
            .map_err(|error| classify_error(&error))
    }

    /// Checks whether the relay would accept a mail for these recipients.
    pub(crate) fn check_recipients(&mut self, recipients: &[String]) -> Result<(), RelayFailure> {
        self.send_envelope(recipients, false)
    }

    /// Logs in, and sends `MAIL FROM` and one `RCPT TO` for each recipient.
    fn send_envelope(
        &mut self,
        recipients: &[String],
        is_eight_bit: bool,
    ) -> Result<(), RelayFailure> {
        self.log_in()?;

        let parse_address = |text: &str| {
            let invalid_address_error = |_| {
                FailureKind::Rejected
                    .with_reason(format!("{} is no mail address", mark_private(text)))
            };
            text.parse::<Mailbox>()
                .map(|mailbox| mailbox.email)
                .map_err(invalid_address_error)
        };
        let sender = parse_address(&self.options.from)?;
        let recipients = recipients
            .iter()
            .map(|text| parse_address(text))
            .collect::<Result<Vec<_>, _>>()?;

        let parameters = [
            recipients
                .iter()
                .chain([&sender])
                .any(|address| !address.to_string().is_ascii())
                .then_some(MailParameter::SmtpUtfEight),
            is_eight_bit.then_some(MailParameter::Body(MailBodyParameter::EightBitMime)),
        ];

        let mail_from = Mail::new(Some(sender), parameters.into_iter().flatten().collect());
        self.connection
            .command(mail_from)
            .map_err(|error| classify_error(&error))?;
        for recipient in recipients {
            self.connection
                .command(Rcpt::new(recipient, Vec::new()))
                .map_err(|error| classify_error(&error))?;
        }
        Ok(())
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if self.connection.set_timeout(Some(QUIT_TIMEOUT)).is_ok() {
            self.connection.abort();
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("{0}; give them in `mail_ca`")]
    CaCertificates(#[from] RootsError),
    #[error(transparent)]
    TlsSetup(Error),
    #[error("{address}: {}{advice}", describe_error(source))]
    Smtp {
        address: SocketAddr,
        source: Error,
        advice: String,
    },
}

/// Connects to one address of the relay.
struct Connector<'w> {
    options: &'w MailOptions,
    host: &'w str,
    address: SocketAddr,
    security: SmtpSecurity,
    timeout: Duration,
}

impl Connector<'_> {
    fn connect(&self) -> Result<SmtpConnection, ConnectError> {
        let MailOptions {
            user, authorities, ..
        } = self.options;
        // TLS is optional for a relay on this machine that needs no login, because nobody can
        // eavesdrop on loopback. Requiring TLS would fail with a local Postfix, whose certificate
        // is self-signed.
        let is_tls_optional = self.address.ip().is_loopback()
            && user.is_empty()
            && self.security == SmtpSecurity::StartTls;

        if self.security == SmtpSecurity::None || (is_tls_optional && authorities.is_none()) {
            return self
                .open_connection(None)
                .map_err(|error| self.with_advice(error));
        }

        let roots = roots::load(authorities.as_deref())?;
        let mut tls =
            TlsParameters::builder(self.host.to_owned()).certificate_store(CertificateStore::None);
        for root in &roots {
            let root = Certificate::from_der(root.to_vec()).map_err(ConnectError::TlsSetup)?;
            tls = tls.add_root_certificate(root);
        }
        let validating_tls = tls.clone().build_rustls().map_err(ConnectError::TlsSetup)?;
        let error = match self.connect_with_tls(&validating_tls, is_tls_optional) {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };

        if authorities.is_some() && is_certificate_error(&error) {
            // Support certificate pinning: the setting `mail_ca` (`authorities`) may hold the
            // relay's own certificate instead of a CA certificate, which makes validation fail. So
            // reconnect without validation, and require a certificate that is in `mail_ca`. This is
            // safe: the handshake still proves that the relay has the private key, and no password
            // or mail is sent before the comparison.
            let non_validating_tls = tls
                .dangerous_accept_invalid_certs(true)
                .dangerous_accept_invalid_hostnames(true)
                .build_rustls()
                .map_err(ConnectError::TlsSetup)?;
            let has_configured_certificate = |connection: &SmtpConnection| {
                connection
                    .peer_certificate()
                    .is_ok_and(|certificate| roots.iter().any(|root| **root == certificate))
            };
            if let Some(connection) = self
                .connect_with_tls(&non_validating_tls, false)
                .ok()
                .filter(has_configured_certificate)
            {
                return Ok(connection);
            }
        }

        Err(self.with_advice(error))
    }

    fn open_connection(&self, tls: Option<&TlsParameters>) -> Result<SmtpConnection, Error> {
        SmtpConnection::connect(
            self.address,
            Some(self.timeout),
            &ClientId::Domain(self.options.helo_name.clone()),
            tls,
            None,
        )
    }

    fn connect_with_tls(
        &self,
        tls: &TlsParameters,
        allows_plaintext: bool,
    ) -> Result<SmtpConnection, Error> {
        let mut connection =
            self.open_connection((self.security == SmtpSecurity::Tls).then_some(tls))?;

        if self.security == SmtpSecurity::StartTls
            && (connection.can_starttls() || !allows_plaintext)
        {
            connection.starttls(tls, &ClientId::Domain(self.options.helo_name.clone()))?;
        }
        Ok(connection)
    }

    fn with_advice(&self, error: Error) -> ConnectError {
        let advice = match io_error_kind(&error) {
            _ if is_certificate_error(&error) => format!("; {}", self.options.certificate_advice()),
            Some(ErrorKind::ConnectionRefused) if self.address.port() == 587 => {
                "; many relays listen on port 25: add :25".to_owned()
            }
            // If the relay lacks STARTTLS, lettre reports only a generic client error.
            _ if self.security == SmtpSecurity::StartTls
                && (error.is_client() || is_tls_failure(&error)) =>
            {
                format!(
                    "; if this relay has no usable TLS and your network is trusted, set `mail_server` to smtp+plain://HOST:{}",
                    self.address.port()
                )
            }
            Some(_) | None => String::new(),
        };
        ConnectError::Smtp {
            address: self.address,
            source: error,
            advice,
        }
    }
}

/// Returns the rustls error inside `error`, if any. lettre reports a failed TLS handshake as a
/// network error that wraps the rustls error.
fn tls_error(error: &Error) -> Option<&rustls::Error> {
    let mut causes =
        std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    causes.find_map(|cause| {
        cause
            .downcast_ref::<std::io::Error>()?
            .get_ref()?
            .downcast_ref()
    })
}

fn is_certificate_error(error: &Error) -> bool {
    matches!(tls_error(error), Some(rustls::Error::InvalidCertificate(_)))
}

/// Returns whether TLS failed. Status 454 means "TLS not available" (RFC 3207 §4).
fn is_tls_failure(error: &Error) -> bool {
    tls_error(error).is_some() || error.status().map(u16::from) == Some(454)
}

fn classify_error(error: &Error) -> RelayFailure {
    let text = mark_private(&describe_error(error));
    match error.status().map(u16::from) {
        // Status 530 means "Authentication required" (RFC 4954 §6).
        Some(530) => FailureKind::Login.with_reason(format!(
            "the relay asks for a login or for TLS (530): {text}"
        )),
        Some(code @ 500..) => {
            FailureKind::Rejected.with_reason(format!("the relay refused it ({code}): {text}"))
        }
        Some(code) => {
            FailureKind::Deferred.with_reason(format!("the relay puts it off ({code}): {text}"))
        }
        None => {
            FailureKind::Deferred.with_reason(format!("the connection to the relay failed: {text}"))
        }
    }
}

fn io_error_kind(error: &Error) -> Option<ErrorKind> {
    std::error::Error::source(error)?
        .downcast_ref::<std::io::Error>()
        .map(std::io::Error::kind)
}

/// Describes an error. A timeout gets its own text, because the operating system reports it as
/// "resource temporarily unavailable".
fn describe_error(error: &Error) -> String {
    match std::error::Error::source(error) {
        _ if io_error_kind(error) == Some(ErrorKind::WouldBlock) => {
            "it did not answer in time".to_owned()
        }
        Some(source) => source.to_string(),
        None => error.to_string(),
    }
}
