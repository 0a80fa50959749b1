//! Raises an alarm while the app's jobs wait for an external server.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use ringfort_base::time;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::ResourceKind;

/// How long an outage must last to raise the alarm, so that a server's restart raises none.
const ALARM_DELAY: Duration = Duration::from_secs(30);
/// The alarm ends this long after the last failed request. A waiting job runs at least every 30 s,
/// but on any machine, so without a run on this one the outage may be over.
const ALARM_DURATION: Duration = Duration::from_secs(150);

/// The current outages, by server name.
#[derive(Default)]
pub(crate) struct Outages(Mutex<BTreeMap<String, Outage>>);

struct Outage {
    first: Instant,
    last: Instant,
    why: String,
}

impl Outages {
    /// Records the result of a request to a server. `outage` is `None` if the server accepted the
    /// request, which ends its outage. Only a job's request starts or extends an outage.
    pub(crate) fn record(&self, server: &str, outage: Option<&str>, is_from_job: bool) {
        let mut outages = self.0.lock();
        match outage {
            None => drop(outages.remove(server)),
            Some(why) if is_from_job => {
                let last = time::mono();
                let first = outages
                    .get(server)
                    .filter(|known| known.last.elapsed() < ALARM_DURATION)
                    .map_or(last, |it| it.first);
                outages.insert(
                    server.to_owned(),
                    Outage {
                        first,
                        last,
                        why: why.to_owned(),
                    },
                );
            }
            Some(_) => {}
        }
    }

    pub(crate) fn finding(&self, me: Subject) -> Option<Finding> {
        let outages = self.0.lock();
        let (server, outage) = outages.iter().find(|(_, outage)| {
            outage.last - outage.first >= ALARM_DELAY && outage.last.elapsed() < ALARM_DURATION
        })?;

        let cause = format!("The app's jobs wait for {}.", outage.why);
        let to_do = "Check that server and its address. The jobs keep their order and their tries, and go on by themselves.";
        Some(
            Finding::new(Code::AppBehind, me, cause, to_do)
                .about([ResourceKind::Server.named(server)]),
        )
    }
}
