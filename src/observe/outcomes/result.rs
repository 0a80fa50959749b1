//! Defines the `result` label of a metric series, such as `ok` or `no_quorum`. The label's values
//! are stored in the metric history and appear in the API and in `/metrics`, so they must not
//! change.

use std::cmp::Ordering;

ringfort_base::api_enum! {
    /// How a counted event ended, or what a gauge measures. An error code of the API has its own
    /// variant only if the analysis of trends and faults treats it specially.
    #[derive(Default)]
    pub enum SeriesResult {
        #[default]
        Ok = "ok",
        NotModified = "not_modified",
        Redirected = "redirected",
        /// A list or a query returned no rows.
        Empty = "empty",
        /// A client polled for work or waited for a change, and received nothing.
        NothingNew = "nothing_new",
        /// A read found conflicting values.
        Siblings = "siblings",
        /// The app or an external server responded with the error status in `Series::detail`.
        Status = "status",
        /// The client closed its connection before the end of the response.
        ClientDisconnected = "broke_off",
        /// A download ended before its last byte.
        Unfinished = "unfinished",
        NoToken = "no_token",
        /// The app refused a visitor (a caller who is not signed in) for bad input or an exceeded
        /// limit. Anybody can cause this result, so it is never reported as a trend or fault.
        VisitorRefused = "visitor_refused",
        /// Labels the catch-all series, which counts an event if the metric history has no room for
        /// another series.
        Uncounted = "uncounted",

        // Jobs, deliveries and the app's code.
        Failed = "failed",
        Rejected = "rejected",
        Duplicate = "duplicate",
        FirstAttempt = "first",
        Retry = "repeated",

        // The rows of an import.
        Stored = "stored",
        Removed = "removed",
        Unchanged = "unchanged",

        // Granted locks: the lock was free, or was taken over from an unresponsive holder.
        Free = "free",
        TakenOver = "taken_over",

        // Connections.
        Opened = "opened",
        /// The node closed the connection because of a limit.
        Evicted = "no_room",

        // Gauges.
        Open = "open",
        /// A gauge for which a fall is a problem, such as the number of online devices.
        Present = "present",
        /// A gauge for which a rise is a problem, such as the number of waiting jobs.
        Waiting = "waiting",
        Delayed = "delayed",

        // Error codes of the API.
        AppUnavailable = "app_unavailable",
        BadRequest = "bad_request",
        Busy = "busy",
        CacheMiss = "cache_miss",
        ConditionFailed = "condition_failed",
        DeviceBlocked = "device_blocked",
        DiskFull = "disk_full",
        Forbidden = "forbidden",
        GroupFull = "group_full",
        Held = "held",
        Internal = "internal",
        NoContact = "no_contact",
        NoQuorum = "no_quorum",
        NoState = "no_state",
        NoSuchKey = "no_such_key",
        NoSuchMethod = "no_such_method",
        NoSuchPath = "no_such_path",
        NoVersion = "no_version",
        NotFound = "not_found",
        NotPresent = "not_present",
        ObjectUnavailable = "object_unavailable",
        ObjectUnreadable = "object_unreadable",
        OutcomeUnknown = "outcome_unknown",
        RangeNotSatisfiable = "range_not_satisfiable",
        ServerUnavailable = "server_unavailable",
        ServerUnfinished = "server_unfinished",
        SourcesChanged = "sources_changed",
        StaleReceipt = "stale_receipt",
        StillComputing = "still_computing",
        TooDeep = "too_deep",
        TooHigh = "too_high",
        TooLarge = "too_large",
        TooLow = "too_low",
        TooManyRequests = "too_many_requests",
        TooSlow = "too_slow",
        Unauthorized = "unauthorized",
        VersionNeeded = "version_needed",
    }
    /// Any other error code of the API.
    else OtherError
}

impl SeriesResult {
    /// Whether the request was invalid, or exceeded the client's permissions or limits.
    pub(super) fn is_client_error(&self) -> bool {
        const CODE_PREFIXES: [&str; 3] = ["bad_", "no_such_", "too_many_"];

        let code = self.name();
        self.is_access_denied()
            || matches!(self, Self::NotFound | Self::TooLarge | Self::TooDeep)
            || CODE_PREFIXES.iter().any(|prefix| code.starts_with(prefix))
            || code.ends_with("_used_up")
    }

    /// Whether the request had no valid credential, or lacked a permission.
    pub fn is_access_denied(&self) -> bool {
        matches!(self, Self::Unauthorized | Self::Forbidden)
    }

    /// Whether the result is caused by unavailable machines, rather than by a user's configuration
    /// or data.
    pub fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::NoQuorum | Self::NoContact | Self::OutcomeUnknown | Self::ObjectUnavailable
        )
    }
}

/// Orders by name, because the series in a stored history are sorted that way.
impl Ord for SeriesResult {
    fn cmp(&self, other: &Self) -> Ordering {
        self.name().cmp(other.name())
    }
}

impl PartialOrd for SeriesResult {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
