//! Raises an alarm if the latest configuration was rejected. Raises the same alarm if the control
//! socket (the local Unix socket for the CLI) could not be created.

use crate::alarms::Alarms;
use ringfort_observe::alarm::Finding;
use ringfort_proto::alarm_code::Code;

impl Alarms {
    /// Records that the local control socket could not be created. The node runs without it.
    pub fn record_missing_socket(&self, reason: String) {
        let _already_set = self.control_socket_error.set(reason);
    }

    pub(super) fn config_refused_finding(&self) -> Option<Finding> {
        self.invalid_config_finding()
            .or_else(|| self.missing_socket_finding())
    }

    fn missing_socket_finding(&self) -> Option<Finding> {
        let reason = self.control_socket_error.get()?;
        let cause = format!(
            "It has no local control socket ({reason}): on that machine the command `ringfort` works only with `--url` \
             and a token. All else goes on."
        );
        let remedy = "Look at that path and its rights, and whether its service may make Unix sockets (AF_UNIX in \
                     `RestrictAddressFamilies=`); then restart it.";
        Some(self.local_finding(Code::ConfigRefused, cause, remedy))
    }

    fn invalid_config_finding(&self) -> Option<Finding> {
        let reason = self.configuration.current().rejection_reason.clone()?;
        let cause = format!(
            "The new configuration has an error and is not used: {reason}. The old one stays in use, but after a \
             restart Ringfort may not start."
        );
        let remedy = "Correct the error, then run `ringfort config reload`. Do not restart the machine or the service \
            before that.";
        Some(self.local_finding(Code::ConfigRefused, cause, remedy))
    }
}
