//! Limits of the control group and its voters.

use std::time::Duration;

/// The maximum size of one command: several times the largest (the header of an import) with its
/// envelope, and a small part of a control journal segment.
pub const CONTROL_COMMAND_BYTES_MAX: usize = 256 * 1024;
/// The leader's heartbeat interval. The Raft library checks every 1.5 intervals whether a heartbeat
/// is due.
pub const CONTROL_HEARTBEAT: Duration = Duration::from_millis(150);
/// How long a voter supports the leader after its last message: three heartbeats as the Raft
/// library sends them. The voter then waits a random time of up to as long again, so changes resume
/// about 1.5 s after a leader dies.
pub const CONTROL_LEASE: Duration = Duration::from_millis(750);
/// A leader whose own write is not durable after this long no longer counts as the leader.
pub const CONTROL_STALL_MAX: Duration = Duration::from_secs(2);
/// How long a command waits for a leader with a majority. It is then refused with the reason,
/// within two seconds.
pub const CONTROL_TIMEOUT: Duration = Duration::from_millis(1700);
/// How long to wait for a logged command to commit. After that its outcome is unknown.
pub const CONTROL_COMMIT_WAIT: Duration = Duration::from_secs(3);
/// The longest round trip that the timeouts of elections and of gossip allow for.
pub const CONTROL_ROUND_TRIP_MAX: Duration = Duration::from_millis(400);
/// The throughput to a peer that timeouts allow for, in bytes a second. A line of 1 Mbit/s that
/// carries the same entries to two peers achieves over one and a half times as much.
pub const CONTROL_THROUGHPUT_MIN: u64 = 32 * 1024;
/// How often a node checks the timers of the control group.
pub const CONTROL_TICK: Duration = Duration::from_millis(50);
/// How often a drill polls the file that cuts lanes (`RINGFORT_TEST_CUT_FILE`). It is short
/// compared with a lease.
pub const CUT_FILE_EVERY: Duration = Duration::from_millis(100);
