//! The SMTP session with the site's relay: TLS, login, size limit and one mail. Each step has its
//! own timeout.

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
use ringfort_proto::control::difference::private;

use ringfort_net::{resolve, roots};
use ringfort_runtime::settings::mail::{MailOptions, Security, check_login, parse_relay_url};
use ringfort_runtime::worker;

/// The timeout for each reply before the message body. Giving up there is safe, and a stalled relay
/// delays alarms.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the reply to a whole mail. Giving up early sends it twice (RFC 5321 §4.5.3.2.6).
const MAIL_TIMEOUT: Duration = Duration::from_secs(600);
/// Nothing depends on the answer to `QUIT`.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a mail failed, classified by how to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// No mail can be sent now.
    Unreached,
    /// No mail can be sent, and each further attempt may lock the account.
    Login,
    /// A 4xx for this mail.
    Later,
    /// A 5xx for this mail: RFC 5321 §4.2.1 says not to repeat it.
    Never,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub kind: Kind,
    pub why: String,
}

impl Kind {
    fn because(self, why: impl ToString) -> Failure {
        Failure {
            kind: self,
            why: why.to_string(),
        }
    }
}

/// A connection to the relay, after TLS.
pub(crate) struct Relay {
    connection: SmtpConnection,
    options: MailOptions,
}

impl Relay {
    /// Connects, and runs `work` on a blocking thread.
    pub async fn with<T: Send + 'static>(
        options: &MailOptions,
        patience: Duration,
        work: impl FnOnce(&mut Self) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let unreached = |why: String| {
            Kind::Unreached.because(format!("the relay is not reached: {}", private(&why)))
        };
        let (host, port, security) = parse_relay_url(&options.server)
            .ok_or_else(|| Kind::Unreached.because("`mail_server` is no address"))?;
        // A configuration file can set what the cluster's settings refuse.
        check_login(&options.server, &options.user).map_err(|why| Kind::Login.because(why))?;

        let addresses = resolve::resolve(&host, port)
            .await
            .map_err(|error| unreached(words(error)))?;
        let options = options.clone();
        let talking = move || {
            let mut last = "it has no address".to_owned();
            for address in addresses {
                match (Way {
                    options: &options,
                    host: &host,
                    address,
                    security,
                    patience,
                })
                .connect()
                {
                    Ok(connection) => {
                        return Ok(work(&mut Self {
                            connection,
                            options,
                        }));
                    }
                    Err(why) => last = why,
                }
            }
            Ok(Err(unreached(last)))
        };
        worker::block("sending a mail", talking)
            .await
            .map_err(|error| Kind::Unreached.because(error))?
    }

    /// The parameters of the extension `word` in the relay's EHLO reply.
    fn offers(&mut self, word: &str) -> Option<String> {
        let answer = self
            .connection
            .command(Ehlo::new(ClientId::Domain(self.options.host.clone())))
            .ok()?;
        answer.message().find_map(|line| {
            Some(
                line.to_ascii_uppercase()
                    .strip_prefix(word)?
                    .trim()
                    .to_owned(),
            )
        })
    }

    /// The largest mail that the relay accepts, in bytes, if it announces that (RFC 1870).
    pub(super) fn size_limit(&mut self) -> Option<usize> {
        self.offers("SIZE ")?
            .parse()
            .ok()
            .filter(|limit| *limit > 0)
    }

    /// Does nothing without a user.
    pub(super) fn log_in(&mut self) -> Result<(), Failure> {
        if self.options.user.is_empty() {
            return Ok(());
        }
        let password = self
            .options
            .password()
            .map_err(|why| Kind::Login.because(why))?;
        let password = password.ok_or_else(|| {
            Kind::Login.because("`mail_user` is set, and no password for this relay")
        })?;
        if self
            .connection
            .server_info()
            .get_auth_mechanism(DEFAULT_MECHANISMS)
            .is_none()
        {
            let offered = self
                .offers("AUTH ")
                .unwrap_or_else(|| "no login".to_owned());
            let why = format!(
                "the relay offers {offered}, and Ringfort logs in by PLAIN or LOGIN; use a connector without a login"
            );
            return Err(Kind::Login.because(why));
        }
        let done = self.connection.auth(
            DEFAULT_MECHANISMS,
            &Credentials::new(self.options.user.clone(), password),
        );
        done.map(drop).map_err(
            |error| match error.status().filter(|_| error.is_permanent()) {
                Some(code) => Kind::Login.because(format!(
                    "the relay refused the user or the password ({code}): {}",
                    private(&said(&error))
                )),
                None => Kind::Unreached.because(format!(
                    "the login at the relay failed: {}",
                    private(&said(&error))
                )),
            },
        )
    }

    /// Logs in and sends a mail to one recipient.
    pub(super) fn send(&mut self, to: &str, mail: &[u8]) -> Result<(), Failure> {
        self.send_within(MAIL_TIMEOUT, to, mail)
    }

    /// `timeout` is for the reply to the whole mail.
    pub(super) fn send_within(
        &mut self,
        timeout: Duration,
        to: &str,
        mail: &[u8],
    ) -> Result<(), Failure> {
        self.begin(&[to.to_owned()], !mail.is_ascii())?;
        self.connection
            .command(Data)
            .map_err(|error| refused(&error))?;
        self.connection
            .set_timeout(Some(timeout))
            .map_err(|error| Kind::Later.because(error))?;
        self.connection
            .message(mail)
            .map(drop)
            .map_err(|error| refused(&error))
    }

    /// Checks whether the relay would accept a mail for these recipients.
    pub(crate) fn try_recipients(&mut self, to: &[String]) -> Result<(), Failure> {
        self.begin(to, false)
    }

    fn begin(&mut self, to: &[String], is_eight_bit: bool) -> Result<(), Failure> {
        self.log_in()?;
        let address = |text: &str| {
            let wrong = |_| Kind::Never.because(format!("{} is no mail address", private(text)));
            text.parse::<Mailbox>()
                .map(|mailbox| mailbox.email)
                .map_err(wrong)
        };
        let from = address(&self.options.from)?;
        let to = to
            .iter()
            .map(|to| address(to))
            .collect::<Result<Vec<_>, _>>()?;
        let parameters = [
            to.iter()
                .chain([&from])
                .any(|it| !it.to_string().is_ascii())
                .then_some(MailParameter::SmtpUtfEight),
            is_eight_bit.then_some(MailParameter::Body(MailBodyParameter::EightBitMime)),
        ];
        let begun = self.connection.command(Mail::new(
            Some(from),
            parameters.into_iter().flatten().collect(),
        ));
        let mut named = to.into_iter().map(|to| Rcpt::new(to, Vec::new()));
        begun
            .and_then(|_| named.try_for_each(|to| self.connection.command(to).map(drop)))
            .map_err(|error| refused(&error))
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if self.connection.set_timeout(Some(QUIT_TIMEOUT)).is_ok() {
            self.connection.abort();
        }
    }
}

/// One address of the relay.
struct Way<'w> {
    options: &'w MailOptions,
    host: &'w str,
    address: SocketAddr,
    security: Security,
    patience: Duration,
}

impl Way<'_> {
    fn connect(&self) -> Result<SmtpConnection, String> {
        let MailOptions {
            user, authorities, ..
        } = self.options;
        // Nobody can eavesdrop on loopback, and a local Postfix offers a certificate that no
        // authority has signed.
        let is_local = self.address.ip().is_loopback()
            && user.is_empty()
            && self.security == Security::StartTls;
        if self.security == Security::None || (is_local && authorities.is_none()) {
            return self.greet(None).map_err(|error| self.explained(&error));
        }
        let roots = roots::load(authorities.as_deref())
            .map_err(|error| format!("{error}; give them in `mail_ca`"))?;
        let mut tls =
            TlsParameters::builder(self.host.to_owned()).certificate_store(CertificateStore::None);
        for root in &roots {
            tls = tls.add_root_certificate(Certificate::from_der(root.to_vec()).map_err(words)?);
        }
        let error = match self.secure(&tls.clone().build_rustls().map_err(words)?, is_local) {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        if authorities.is_some() && is_of_certificate(&error) {
            // `mail_ca` may be the relay's own certificate, which the rules for authorities reject.
            // lettre still checks that the relay has its key, and nothing but the greeting is sent
            // before the comparison.
            let any = tls
                .dangerous_accept_invalid_certs(true)
                .dangerous_accept_invalid_hostnames(true);
            let is_given = |it: &SmtpConnection| {
                it.peer_certificate()
                    .is_ok_and(|shown| roots.iter().any(|root| **root == shown))
            };
            if let Some(connection) = self
                .secure(&any.build_rustls().map_err(words)?, false)
                .ok()
                .filter(is_given)
            {
                return Ok(connection);
            }
        }
        Err(self.explained(&error))
    }

    fn greet(&self, tls: Option<&TlsParameters>) -> Result<SmtpConnection, Error> {
        SmtpConnection::connect(
            self.address,
            Some(self.patience),
            &ClientId::Domain(self.options.host.clone()),
            tls,
            None,
        )
    }

    fn secure(&self, tls: &TlsParameters, may_be_plain: bool) -> Result<SmtpConnection, Error> {
        let mut connection = self.greet((self.security == Security::Tls).then_some(tls))?;
        if self.security == Security::StartTls && (connection.can_starttls() || !may_be_plain) {
            connection.starttls(tls, &ClientId::Domain(self.options.host.clone()))?;
        }
        Ok(connection)
    }

    fn explained(&self, error: &Error) -> String {
        let advice = match io_kind(error) {
            _ if is_of_certificate(error) => format!("; {}", self.options.certificate_advice()),
            Some(ErrorKind::ConnectionRefused) if self.address.port() == 587 => {
                "; many relays listen on port 25: add :25".to_owned()
            }
            // lettre has no other mark for a missing STARTTLS than that the client gave up.
            _ if self.security == Security::StartTls
                && (error.is_client() || is_tls_failure(error)) =>
            {
                format!(
                    "; if this relay has no usable TLS and your network is trusted, set `mail_server` to smtp+plain://HOST:{}",
                    self.address.port()
                )
            }
            Some(_) | None => String::new(),
        };
        format!("{}: {}{advice}", self.address, said(error))
    }
}

/// lettre reports a failed handshake as a network error that wraps the error of rustls.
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

fn is_of_certificate(error: &Error) -> bool {
    matches!(tls_error(error), Some(rustls::Error::InvalidCertificate(_)))
}

/// 454 is "TLS not available" (RFC 3207 §4).
fn is_tls_failure(error: &Error) -> bool {
    tls_error(error).is_some() || error.status().map(u16::from) == Some(454)
}

fn refused(error: &Error) -> Failure {
    let text = private(&said(error));
    match error.status().map(u16::from) {
        // "Authentication required" (RFC 4954 §6).
        Some(530) => Kind::Login.because(format!(
            "the relay asks for a login or for TLS (530): {text}"
        )),
        Some(code @ 500..) => Kind::Never.because(format!("the relay refused it ({code}): {text}")),
        Some(code) => Kind::Later.because(format!("the relay puts it off ({code}): {text}")),
        None => Kind::Later.because(format!("the connection to the relay failed: {text}")),
    }
}

fn words(error: impl ToString) -> String {
    error.to_string()
}

fn io_kind(error: &Error) -> Option<ErrorKind> {
    std::error::Error::source(error)?
        .downcast_ref::<std::io::Error>()
        .map(std::io::Error::kind)
}

/// Rewords a timeout, which the system calls "resource temporarily unavailable".
fn said(error: &Error) -> String {
    match std::error::Error::source(error) {
        _ if io_kind(error) == Some(ErrorKind::WouldBlock) => {
            "it did not answer in time".to_owned()
        }
        Some(source) => source.to_string(),
        None => error.to_string(),
    }
}
