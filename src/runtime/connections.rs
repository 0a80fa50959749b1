//! Computes how many client connections this machine accepts.

use ringfort_base::limits::{CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS};
use ringfort_base::{cgroup, open_files};
use ringfort_config::Config;

/// Files reserved for other uses: journal segments, index tables and the node's own sockets.
const OPEN_FILES_RESERVE: usize = 512;
/// The most memory that an idle connection takes, including TLS and its socket in the kernel.
const CONNECTION_BYTES: u64 = 40 * 1024;
/// Connections may take the machine's memory divided by this number.
const MEMORY_SHARE: u64 = 3;
/// The minimum even on a small machine, because earlier releases accepted this many.
const BY_MEMORY_MIN: usize = 10_000;

/// At either limit, the longest idle connection is closed to make room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    pub all: usize,
    pub per_address: usize,
}

impl ConnectionLimits {
    /// Raises the limit of open files as far as the system allows. The rescue console has no
    /// `config`.
    pub fn of_machine(config: Option<&Config>) -> Self {
        let files = open_files::raise_limit().unwrap_or_else(|error| {
            tracing::warn!(%error, "the limit of open files cannot be raised");
            open_files::limit()
        });

        let number = |key| config?.named(key)?.parse().ok();
        let configured = number("connections_max");
        let all = connections_max(configured, cgroup::memory_total(), files);
        if all < configured.unwrap_or(BY_MEMORY_MIN) {
            tracing::warn!(
                open_files = files,
                connections = all,
                "fewer connections are served, because this process may not open more files; raise LimitNOFILE"
            );
        }

        Self {
            all,
            per_address: number("connections_per_address").unwrap_or(CONNECTIONS_PER_ADDRESS),
        }
    }

    pub fn of(all: usize) -> Self {
        Self {
            all,
            per_address: CONNECTIONS_PER_ADDRESS,
        }
    }
}

fn connections_max(configured: Option<usize>, memory: Option<u64>, files: usize) -> usize {
    let by_memory = usize::try_from(memory.unwrap_or(0) / MEMORY_SHARE / CONNECTION_BYTES)
        .unwrap_or(CONNECTIONS_MAX);
    // A small file limit is split evenly between connections and the rest.
    let by_files = files.saturating_sub(OPEN_FILES_RESERVE).max(files / 2);
    configured
        .unwrap_or(by_memory.clamp(BY_MEMORY_MIN, CONNECTIONS_MAX))
        .min(by_files)
}

#[cfg(test)]
mod tests {
    use super::connections_max;

    #[test]
    fn the_limit_follows_memory_and_files_unless_it_is_set() {
        let gib = 1 << 30;
        let files = 1 << 20;
        assert_eq!(
            [None, Some(gib / 2), Some(4 * gib), Some(32 * gib)]
                .map(|memory| connections_max(None, memory, files)),
            [10_000, 10_000, 34_952, 279_620]
        );
        assert_eq!(
            [
                connections_max(Some(250_000), Some(gib), files),
                connections_max(Some(250_000), None, 20_000),
                connections_max(None, None, 600)
            ],
            [250_000, 19_488, 300]
        );
    }
}
