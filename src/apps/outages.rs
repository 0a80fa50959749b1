//! Tracks outages of the external servers that the app calls, and raises an alarm while the app's
//! queued jobs wait for such a server.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use ringfort_base::time;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::ResourceKind;

/// How long an outage must last before the alarm is raised. A short restart of the server should
/// not raise the alarm.
const ALARM_DELAY: Duration = Duration::from_secs(30);
/// An outage expires this long after its last failed request. This node may never see the server
/// recover, because the successful retry may run on another node. The value is well above the 30 s
/// that a waiting job may take to retry.
const OUTAGE_EXPIRY: Duration = Duration::from_secs(150);

/// The current outages, by server name.
#[derive(Default)]
pub(crate) struct Outages(Mutex<BTreeMap<String, Outage>>);

struct Outage {
    first_failure_at: Instant,
    last_failure_at: Instant,
    /// The server's name and its latest error.
    description: String,
}

impl Outages {
    /// Records the result of a request to a server. If `outage_message` is `None`, the server is
    /// available, and its outage ends. Otherwise an outage starts or continues, but only if a
    /// queued job sent the request.
    pub(crate) fn record(
        &self,
        server: &str,
        outage_message: Option<&str>,
        is_from_queued_job: bool,
    ) {
        let mut outages = self.0.lock();
        match outage_message {
            None => drop(outages.remove(server)),
            Some(description) if is_from_queued_job => {
                let last_failure_at = time::mono();
                let first_failure_at = outages
                    .get(server)
                    .filter(|ongoing| ongoing.last_failure_at.elapsed() < OUTAGE_EXPIRY)
                    .map_or(last_failure_at, |ongoing| ongoing.first_failure_at);
                outages.insert(
                    server.to_owned(),
                    Outage {
                        first_failure_at,
                        last_failure_at,
                        description: description.to_owned(),
                    },
                );
            }
            Some(_) => {}
        }
    }

    /// Returns the alarm for the first outage that has lasted `ALARM_DELAY` and has not expired.
    pub(crate) fn finding(&self, this_node: Subject) -> Option<Finding> {
        let outages = self.0.lock();
        let (server, outage) = outages.iter().find(|(_, outage)| {
            outage.last_failure_at - outage.first_failure_at >= ALARM_DELAY
                && outage.last_failure_at.elapsed() < OUTAGE_EXPIRY
        })?;

        let cause = format!("The app's jobs wait for {}.", outage.description);
        let remedy = "Check that server and its address. The jobs keep their order and their tries, and go on by themselves.";
        Some(
            Finding::new(Code::AppBehind, this_node, cause, remedy)
                .with_resources([ResourceKind::Server.named(server)]),
        )
    }
}
