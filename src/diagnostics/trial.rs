//! Tests a group of settings on every machine, with the values that are in force on that machine.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::contacts::{Contacts, ProbeError};
use crate::notifications::mail::SendError;
use crate::notifications::mail::outbox::Outbox;
use crate::notifications::mail::relay::Relay;
use crate::notifications::snmp::{self, MasterError};
use crate::notifications::syslog;
use crate::notifications::syslog::transport::SyslogError;
use ringfort_admin::access::session::sign_on::{SignOn, SignOnTestError};
use ringfort_backup::Backups;
use ringfort_backup::s3::S3Backups;
use ringfort_backup::s3::trial::S3TestError;
use ringfort_backup::view::DirectoryTestError;
use ringfort_base::sort;
use ringfort_config::shared;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::refusal::Reason;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::app_alarms::AppAlarms;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::hub::HubError;
use ringfort_runtime::settings::calls::Isolated;
use ringfort_runtime::settings::{Configuration, Reload, Settings};
use ringfort_runtime::vendor::Vendor;
use ringfort_runtime::vendor::error::VendorError;
use ringfort_runtime::{Runtime, worker};

/// The timeout of one machine's test. It is short because a person is waiting.
const TEST_TIMEOUT: Duration = Duration::from_secs(25);
/// The timeout for a peer's response, which leaves time for its test to time out first.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Trial {
    pub machine: String,
    pub ok: bool,
    /// What worked, or why the test failed.
    pub text: String,
}

/// Why the test of a group of settings fails.
#[derive(Debug, thiserror::Error)]
enum TrialError {
    #[error("no result within {} s", TEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("`{key}` is not set")]
    NotSet { key: &'static str },
    #[error("`{key}` needs a relay, and `mail_server` is not set")]
    NoRelay { key: &'static str },
    #[error("neither `support_url` nor `support_mail` is set")]
    NoSupportAddress,
    #[error("automatic backups are off; `backup_dir` turns them on")]
    BackupsOff,
    #[error("it serves no HTTPS; set `listen` to https://0.0.0.0:7480")]
    NoHttps,
    #[error("its certificate lacks {name}")]
    NameNotCovered { name: String },
    #[error("`mail_alarms` names `{name}`, which is no alarm of the app")]
    UnknownAlarm { name: String },
    #[error("`import_dir` cannot be read: {0}")]
    ImportDir(#[source] io::Error),
    #[error("{reason}")]
    WebUrls { reason: &'static str },
    /// The listener for the app's pages cannot bind its port.
    #[error("{problem}")]
    WebPort { problem: String },
    #[error(transparent)]
    WebListenerGone(#[from] watch::error::RecvError),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Isolated(#[from] Isolated),
    #[error(transparent)]
    S3(#[from] S3TestError),
    #[error(transparent)]
    BackupDir(#[from] DirectoryTestError),
    #[error(transparent)]
    Mail(#[from] SendError),
    #[error(transparent)]
    Hub(#[from] HubError),
    #[error(transparent)]
    Vendor(#[from] VendorError),
    #[error(transparent)]
    Snmp(#[from] MasterError),
    #[error(transparent)]
    Syslog(#[from] SyslogError),
    #[error(transparent)]
    SignOn(#[from] SignOnTestError),
    #[error(transparent)]
    Calls(#[from] ProbeError),
}

/// Runs the tests of settings.
pub struct Trials {
    addresses: Arc<Addresses>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    outbox: Arc<Outbox>,
    backups: Arc<Backups>,
    s3_backups: Arc<S3Backups>,
    sign_on: Arc<SignOn>,
    contacts: Arc<Contacts>,
    app_alarms: Arc<dyn AppAlarms>,
}

impl Trials {
    pub fn new(
        runtime: &Runtime,
        outbox: Arc<Outbox>,
        backups: Arc<Backups>,
        s3_backups: Arc<S3Backups>,
        sign_on: Arc<SignOn>,
        contacts: Arc<Contacts>,
        app_alarms: Arc<dyn AppAlarms>,
    ) -> Self {
        Self {
            addresses: runtime.addresses.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            outbox,
            backups,
            s3_backups,
            sign_on,
            contacts,
            app_alarms,
        }
    }

    /// Tests the group with this name or key, and sorts the results by machine name. Fails if there
    /// is no such group.
    pub async fn test_on_all_machines(
        &self,
        caller: &Caller,
        name: &str,
    ) -> Result<Vec<Trial>, NodeError> {
        // The proxy settings belong to the guards, but the group `calls` tests them.
        let name = if ["call_proxy", "call_direct"].contains(&name) {
            "calls"
        } else {
            name
        };
        let group = shared::group(name)
            .ok_or_else(|| Reason::NotFound.because(shared::why_not_shared(name)))?;

        // The test must also work while the cluster has no majority.
        if self.control.group.catch_up().await.is_ok() {
            self.control
                .record_audit(
                    caller,
                    AuditAction::Inspect,
                    format!("tests the settings for {}", group.name),
                )
                .await?;
        }

        let request = DiagnosisQuery::Test(group.name.to_owned());
        let (mut trials, unanswered) = self
            .cluster
            .ask_all(request, PEER_TIMEOUT, self.test_locally(group.name))
            .await;
        trials.extend(unanswered.into_iter().map(|peer| Trial {
            machine: peer.machine,
            ok: false,
            text: peer.why,
        }));
        sort::by(&mut trials, |one, other| one.machine.cmp(&other.machine));
        Ok(trials)
    }

    /// Tests a group of settings on this machine.
    pub async fn test_locally(&self, group: &str) -> Trial {
        // The setting may have been saved at another machine a moment ago.
        self.control.catch_up_if_possible().await;
        self.configuration.change_machine(|_| {});

        let result = tokio::time::timeout(
            TEST_TIMEOUT,
            Box::pin(self.test_group(&self.configuration.now(), group)),
        )
        .await
        .unwrap_or(Err(TrialError::Timeout));

        Trial {
            machine: self.cluster.who.name.clone(),
            ok: result.is_ok(),
            text: result.unwrap_or_else(|error| error.to_string()),
        }
    }

    /// Checks that this machine's certificate covers all names of the cluster.
    async fn test_cluster_names(&self) -> Result<String, TrialError> {
        // The names may have changed a moment ago.
        if self
            .configuration
            .now()
            .certificate
            .as_ref()
            .is_some_and(|it| it.is_own())
        {
            self.configuration.reload(Reload::Certificate).await?;
        }

        let settings = self.configuration.now();
        let certificate = settings.certificate.as_ref().ok_or(TrialError::NoHttps)?;
        let covers =
            |entry: &str, name: &str| match (name.parse::<IpAddr>(), entry.strip_prefix("*.")) {
                (Ok(address), _) => entry.parse() == Ok(address),
                (Err(_), Some(domain)) => name
                    .split_once('.')
                    .is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
                (Err(_), None) => entry.eq_ignore_ascii_case(name),
            };

        match settings
            .cluster_names
            .iter()
            .find(|name| !certificate.names.iter().any(|entry| covers(entry, name)))
        {
            Some(name) => Err(TrialError::NameNotCovered { name: name.clone() }),
            None => Ok(format!(
                "its certificate has {}",
                settings.cluster_names.join(", ")
            )),
        }
    }

    /// Checks that this machine listens on the port for the app's pages.
    async fn test_web(&self, settings: &Settings) -> Result<String, TrialError> {
        settings
            .web
            .check_urls()
            .map_err(|reason| TrialError::WebUrls { reason })?;

        // The port may have changed a moment ago.
        let mut listeners = self.addresses.web.subscribe();
        let bind_problem = listeners
            .wait_for(|it| it.port == settings.web.port)
            .await
            .map(|it| it.problem.clone());
        if let Some(problem) = bind_problem? {
            return Err(TrialError::WebPort { problem });
        }
        Ok(format!(
            "it listens for the app's pages at {}",
            required("web_port", self.addresses.web_url())?
        ))
    }

    async fn test_group(&self, settings: &Settings, group: &str) -> Result<String, TrialError> {
        let contacts_server = [
            "s3", "mail", "support", "hub", "updates", "snmp", "syslog", "calls",
        ]
        .contains(&group);
        if contacts_server || (group == "backups" && settings.backups.is_none()) {
            settings.calls.check_allowed()?;
        }

        match group {
            "s3" => Ok(self.s3_backups.test().await?),
            "backups" if settings.backups.is_none() && settings.s3_backups.is_some() => {
                Ok(self.s3_backups.test().await?)
            }
            "backups" => {
                let backups = settings.backups.clone().ok_or(TrialError::BackupsOff)?;
                Ok(self.backups.test_directory(backups).await?)
            }
            "mail" => self.test_mail(settings).await,
            "support" => test_support(settings).await,
            // A success shows that the relay accepts the login, so paused mail may be sent again.
            "hub" if settings.hub.mail_to.is_some() => test_hub(settings)
                .await
                .inspect(|_| self.outbox.clear_failures()),
            "hub" => test_hub(settings).await,
            "updates" => {
                let vendor = required("update_url", settings.vendor.clone())?;
                probe_vendor(vendor, Vendor::probe_release_list).await
            }
            "snmp" => {
                let master = required("snmp_master", settings.snmp.as_ref())?;
                Ok(snmp::test_master(master).await?)
            }
            "syslog" => {
                let server = required("syslog_url", settings.syslog.as_ref())?;
                Ok(syslog::test_server(server, &self.cluster.who.name).await?)
            }
            "oidc" => Ok(self.sign_on.test().await?),
            "calls" => Ok(self.contacts.test(settings).await?),
            "address" if settings.cluster_names.is_empty() => Err(TrialError::NotSet {
                key: "cluster_names",
            }),
            "address" => self.test_cluster_names().await,
            "web" => self.test_web(settings).await,
            "cors" => Ok(format!(
                "it allows web pages of {}",
                format_list(&settings.cors_origins)
            )),
            _ => test_job_access(settings).await,
        }
    }

    async fn test_mail(&self, settings: &Settings) -> Result<String, TrialError> {
        let mail = required("mail_server", settings.mail.as_ref())?;

        let mut alarms = mail
            .of_alarms
            .iter()
            .filter_map(|item| Some(item.split_once('=')?.0.trim()));
        if let Some(name) = alarms.find(|name| *name != "*" && self.app_alarms.is_unknown(name)) {
            return Err(TrialError::UnknownAlarm {
                name: name.to_owned(),
            });
        }
        Ok(self.outbox.test(mail, &self.cluster.who.name).await?)
    }
}

/// Checks that `import_dir` can be read, and describes what jobs may call and import.
async fn test_job_access(settings: &Settings) -> Result<String, TrialError> {
    let dir = settings.import_dir.clone();
    let read = move || {
        Ok(dir
            .map(|dir| std::fs::read_dir(&dir).map(|_| dir))
            .transpose())
    };
    let dir = worker::block("trying a setting", read)
        .await?
        .map_err(TrialError::ImportDir)?;

    let files = dir.map_or_else(
        || "no files".to_owned(),
        |dir| format!("files in {}", dir.display()),
    );
    let others = if settings.may_call.is_empty() {
        "no other".to_owned()
    } else {
        format_list(&settings.may_call)
    };
    Ok(format!(
        "jobs may call this machine and {others}, and may import {files}"
    ))
}

/// The value of a setting that a test needs.
fn required<T>(key: &'static str, value: Option<T>) -> Result<T, TrialError> {
    value.ok_or(TrialError::NotSet { key })
}

fn format_list(items: &[String]) -> String {
    if items.is_empty() {
        "nothing".to_owned()
    } else {
        items.join(", ")
    }
}

/// Tests the address for bundles. It sends no bundle or mail, because a vendor should not get one
/// from each machine of each site.
async fn test_support(settings: &Settings) -> Result<String, TrialError> {
    if let Some(vendor) = settings.support.upload.clone() {
        return probe_vendor(vendor, Vendor::probe_upload_url).await;
    }
    let to = settings.support.mail.clone();
    if to.is_empty() {
        return Err(TrialError::NoSupportAddress);
    }
    test_recipients(settings, "support_mail", to).await
}

async fn test_hub(settings: &Settings) -> Result<String, TrialError> {
    if let Some(client) = settings.hub.client.clone() {
        return Ok(worker::block("trying a setting", move || Ok(client.probe())).await??);
    }
    let to = required("hub_url", settings.hub.mail_to.clone())?;
    test_recipients(settings, "hub_url", vec![to]).await
}

/// Checks that the relay accepts the recipients `to`, which come from the setting `key`.
async fn test_recipients(
    settings: &Settings,
    key: &'static str,
    to: Vec<String>,
) -> Result<String, TrialError> {
    let mail = settings.mail.as_ref().ok_or(TrialError::NoRelay { key })?;

    let accepted = format!(
        "the relay accepts mail for {}; none was sent",
        to.join(", ")
    );
    Relay::with_session(mail, TEST_TIMEOUT, move |relay| relay.try_recipients(&to))
        .await
        .map_err(SendError::Relay)?;
    Ok(accepted)
}

async fn probe_vendor(
    vendor: Vendor,
    probe: fn(&Vendor) -> Result<String, VendorError>,
) -> Result<String, TrialError> {
    Ok(worker::block("trying a setting", move || Ok(probe(&vendor))).await??)
}
