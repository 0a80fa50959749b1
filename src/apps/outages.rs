//! Raises an alarm while the app's jobs wait for an external server.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use ringfort_base::time;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_proto::resource::ResourceKind;

/// A server's restart raises no alarm.
const ALARM_AFTER: Duration = Duration::from_secs(30);
/// A waiting job runs at least every 30 s, but on any machine. Without a run here, the outage may
/// be over.
const ALARM_LASTS: Duration = Duration::from_secs(150);

/// By server.
#[derive(Default)]
pub(crate) struct Outages(Mutex<BTreeMap<String, Outage>>);

struct Outage {
    first: Instant,
    last: Instant,
    why: String,
}

impl Outages {
    /// Records a request to a server. `outage` is `None` if the server took it.
    pub(crate) fn record(&self, server: &str, outage: Option<&str>, is_of_job: bool) {
        let mut all = self.0.lock();
        match outage {
            None => drop(all.remove(server)),
            Some(why) if is_of_job => {
                let last = time::mono();
                let first = all
                    .get(server)
                    .filter(|known| known.last.elapsed() < ALARM_LASTS)
                    .map_or(last, |it| it.first);
                all.insert(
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
        let all = self.0.lock();
        let (server, outage) = all
            .iter()
            .find(|(_, it)| it.last - it.first >= ALARM_AFTER && it.last.elapsed() < ALARM_LASTS)?;

        let cause = format!("The app's jobs wait for {}.", outage.why);
        let to_do = "Check that server and its address. The jobs keep their order and their tries, and go on by themselves.";
        Some(
            Finding::new(Code::AppBehind, me, cause, to_do)
                .about([ResourceKind::Server.named(server)]),
        )
    }
}
