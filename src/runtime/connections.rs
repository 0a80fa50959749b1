//! Computes how many client connections this machine accepts.

use ringfort_base::limits::{CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_DEFAULT};
use ringfort_base::{cgroup, open_files};
use ringfort_config::Config;

/// File descriptors reserved for journal segments, index tables and the node's own sockets.
const OPEN_FILES_RESERVE: usize = 512;
/// The maximum memory of one idle connection, including its TLS state and its kernel socket.
const BYTES_PER_CONNECTION: u64 = 40 * 1024;
/// The memory-based connection limit is the number of idle connections that fit in a third of the
/// machine's memory.
const MEMORY_DIVISOR: u64 = 3;
/// The memory-based connection limit is never lower than this. Earlier releases accepted this many
/// connections even on a small machine.
const MEMORY_BASED_CONNECTIONS_MIN: usize = 10_000;

/// The limits on client connections, in total and per IP address. At either limit, the connection
/// that has been idle longest is closed to make room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    pub total: usize,
    pub per_address: usize,
}

impl ConnectionLimits {
    /// Raises the limit of open files as far as the system allows, and computes the connection
    /// limits. `config` is `None` for the rescue console (the diagnostics pages of a node that
    /// cannot start).
    pub fn for_machine(config: Option<&Config>) -> Self {
        let open_files_max = open_files::raise_limit().unwrap_or_else(|error| {
            tracing::warn!(%error, "the limit of open files cannot be raised");
            open_files::limit()
        });

        let configured_number = |key| config?.non_empty_value(key)?.parse().ok();
        let configured_max = configured_number("connections_max");
        let total = connections_max(
            configured_max,
            cgroup::usable_memory_bytes(),
            open_files_max,
        );
        if total < configured_max.unwrap_or(MEMORY_BASED_CONNECTIONS_MIN) {
            tracing::warn!(
                open_files = open_files_max,
                connections = total,
                "fewer connections are served, because this process may not open more files; raise LimitNOFILE"
            );
        }

        Self {
            total,
            per_address: configured_number("connections_per_address")
                .unwrap_or(CONNECTIONS_PER_ADDRESS_DEFAULT),
        }
    }

    pub fn with_total(total: usize) -> Self {
        Self {
            total,
            per_address: CONNECTIONS_PER_ADDRESS_DEFAULT,
        }
    }
}

fn connections_max(
    configured_max: Option<usize>,
    memory_bytes: Option<u64>,
    open_files_max: usize,
) -> usize {
    let limit_by_memory =
        usize::try_from(memory_bytes.unwrap_or(0) / MEMORY_DIVISOR / BYTES_PER_CONNECTION)
            .unwrap_or(CONNECTIONS_MAX);
    // If the reserve would take more than half of the open files, connections still get half.
    let limit_by_files = open_files_max
        .saturating_sub(OPEN_FILES_RESERVE)
        .max(open_files_max / 2);
    configured_max
        .unwrap_or(limit_by_memory.clamp(MEMORY_BASED_CONNECTIONS_MIN, CONNECTIONS_MAX))
        .min(limit_by_files)
}

#[cfg(test)]
mod tests {
    use super::connections_max;

    #[test]
    fn the_limit_depends_on_memory_unless_configured_and_is_capped_by_open_files() {
        let gib = 1 << 30;
        let open_files_max = 1 << 20;
        assert_eq!(
            [None, Some(gib / 2), Some(4 * gib), Some(32 * gib)]
                .map(|memory_bytes| connections_max(None, memory_bytes, open_files_max)),
            [10_000, 10_000, 34_952, 279_620]
        );
        assert_eq!(
            [
                connections_max(Some(250_000), Some(gib), open_files_max),
                connections_max(Some(250_000), None, 20_000),
                connections_max(None, None, 600)
            ],
            [250_000, 19_488, 300]
        );
    }
}
