//! Limits of the Raft group that replicates the cluster's metadata (the control plane).

use std::time::Duration;

/// The maximum size of one command in the Raft log. The largest real command, which starts an
/// import, is several times smaller. The limit is also far below the size of a log segment.
pub const CONTROL_COMMAND_BYTES_MAX: usize = 256 * 1024;
/// The leader's nominal heartbeat interval. The actual interval is 1.5 times as long, because that
/// is the period of the Raft library's timer.
pub const CONTROL_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(150);
/// The leader lease: for this long after the leader's last message, a voter refuses to elect
/// another leader. It is long enough for three heartbeats, which are sent about 225 ms apart.
///
/// When the lease ends, a voter waits a random time of up to this duration, and then starts an
/// election. So commands can commit again about 1.5 s after a leader dies.
pub const CONTROL_LEASE: Duration = Duration::from_millis(750);
/// A node no longer counts as the leader if a write to its own disk takes longer than this.
pub const LEADER_DISK_STALL_MAX: Duration = Duration::from_secs(2);
/// How long a command waits for a leader that reaches a majority. After this time the command is
/// refused, so that the client gets an error within two seconds.
pub const CONTROL_LEADER_TIMEOUT: Duration = Duration::from_millis(1700);
/// How long to wait for a logged command to commit. After that its outcome is unknown.
pub const CONTROL_COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest network round trip that the election and gossip timeouts are designed for.
pub const CONTROL_ROUND_TRIP_MAX: Duration = Duration::from_millis(400);
/// The lowest throughput to a peer that the timeouts are designed for, in bytes per second. It is
/// about a quarter of a 1 Mbit/s link, so two peers can share such a link with room to spare.
pub const CONTROL_THROUGHPUT_MIN: u64 = 32 * 1024;
/// How often a node checks the timers of the Raft group.
pub const CONTROL_TICK: Duration = Duration::from_millis(50);
/// In tests, how often a node reads the file `RINGFORT_TEST_CUT_FILE`. The file lists faults to
/// inject, such as cut peer connections. The interval is short compared with [`CONTROL_LEASE`].
pub const FAULT_FILE_POLL_INTERVAL: Duration = Duration::from_millis(100);
