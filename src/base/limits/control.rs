//! Limits of the control group, which is the Raft group that replicates the cluster's metadata.

use std::time::Duration;

/// The maximum size of one command in the Raft log. It is several times the size of the largest
/// command (the header of an import) with its envelope, yet a small part of one segment file of
/// that log.
pub const CONTROL_COMMAND_BYTES_MAX: usize = 256 * 1024;
/// The leader's heartbeat interval. The Raft library checks every 1.5 intervals whether a heartbeat
/// is due.
pub const CONTROL_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(150);
/// The leader's lease: how long after the leader's last message a voter refuses to elect another
/// leader. It spans three heartbeats at the Raft library's actual rate. The voter then waits a
/// random time of up to one more lease before an election, so changes resume about 1.5 s after a
/// leader dies.
pub const CONTROL_LEASE: Duration = Duration::from_millis(750);
/// A leader whose own write is not durable after this long no longer counts as the leader.
pub const CONTROL_STALL_MAX: Duration = Duration::from_secs(2);
/// How long a command waits for a leader with a majority. The command is then refused, so the
/// client learns the reason within two seconds.
pub const CONTROL_LEADER_TIMEOUT: Duration = Duration::from_millis(1700);
/// How long to wait for a logged command to commit. After that its outcome is unknown.
pub const CONTROL_COMMIT_WAIT: Duration = Duration::from_secs(3);
/// The longest round trip that the timeouts of elections and of gossip allow for.
pub const CONTROL_ROUND_TRIP_MAX: Duration = Duration::from_millis(400);
/// The lowest throughput to a peer that timeouts allow for, in bytes per second. A 1 Mbit/s link
/// that carries the same entries to two peers gives each over 1.5 times this rate.
pub const CONTROL_THROUGHPUT_MIN: u64 = 32 * 1024;
/// How often a node checks the timers of the control group.
pub const CONTROL_TICK: Duration = Duration::from_millis(50);
/// How often fault injection polls its control file (`RINGFORT_TEST_CUT_FILE`), which lists faults
/// such as peer connections to cut. The interval is short compared with [`CONTROL_LEASE`].
pub const FAULT_FILE_POLL_INTERVAL: Duration = Duration::from_millis(100);
