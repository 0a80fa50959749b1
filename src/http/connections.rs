//! The connection table limits open connections, in total and for each address. At a limit it
//! closes the longest idle connection to admit a new one. When responses need memory, it closes
//! clients that have stopped reading. It never cuts a client that keeps nobody waiting.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use ringfort_runtime::connections::ConnectionLimits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::connection::OpenConnection;
use ringfort_base::limits::{ANSWER_BYTES_IN_FLIGHT_MAX, ANSWER_TIMEOUT};
use ringfort_base::time;
use ringfort_node::Node;
use ringfort_runtime::outcomes::{Outcome, Outcomes};

/// This many responses may wait for the memory budget at once. Each is already in memory.
const RESPONSES_WAITING_MAX: usize = 32;

/// One in this many connections is closed at a time, because choosing them scans all.
const EVICT_ONE_IN: usize = 150;
/// This many stalled readers are cut at a time, to free the memory of their responses.
const CUT_AT_ONCE: usize = 8;

/// The source of a connection, for the limit per address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    Loopback,
    V4(u32),
    /// An IPv6 /64 network. One customer of a provider gets it, and can change addresses within it
    /// at will.
    V6(u64),
}

impl Origin {
    pub fn of(address: IpAddr) -> Self {
        match address.to_canonical() {
            address if address.is_loopback() => Self::Loopback,
            IpAddr::V4(address) => Self::V4(address.to_bits()),
            IpAddr::V6(address) => {
                let [a, b, c, d, e, f, g, h, ..] = address.octets();
                Self::V6(u64::from_be_bytes([a, b, c, d, e, f, g, h]))
            }
        }
    }
}

/// The connections of a node's listeners. The control socket has its own table.
#[derive(Clone)]
pub struct ConnectionTable(Arc<TableState>);

struct TableState {
    max: usize,
    per_address: usize,
    connection_permits: Arc<Semaphore>,
    outcomes: Option<Arc<Outcomes>>,
    open: Mutex<OpenConnections>,
    response_memory: Arc<Semaphore>,
    response_waiters: Semaphore,
}

#[derive(Default)]
struct OpenConnections {
    next_number: u64,
    by_origin: BTreeMap<Origin, BTreeMap<u64, Arc<OpenConnection>>>,
}

/// A connection's entry in the table, released when dropped.
pub struct ConnectionSlot {
    connections: ConnectionTable,
    origin: Origin,
    number: u64,
    pub connection: Arc<OpenConnection>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut open = self.connections.open();
        if let Some(of_origin) = open.by_origin.get_mut(&self.origin) {
            of_origin.remove(&self.number);
            if of_origin.is_empty() {
                open.by_origin.remove(&self.origin);
            }
        }
    }
}

impl ConnectionTable {
    pub fn new(limits: ConnectionLimits) -> Self {
        Self::with_permits(limits, Arc::new(Semaphore::new(limits.all)), None)
    }

    /// Creates the table for a node's clients, whose events are counted for the node's diagnostics.
    pub fn of_node(node: &Node) -> Self {
        Self::with_permits(
            node.permits.connections,
            node.permits.connection_permits.clone(),
            Some(node.outcomes.clone()),
        )
    }

    fn with_permits(
        limits: ConnectionLimits,
        connection_permits: Arc<Semaphore>,
        outcomes: Option<Arc<Outcomes>>,
    ) -> Self {
        let ConnectionLimits {
            all: max,
            per_address,
        } = limits;
        Self(Arc::new(TableState {
            max,
            per_address,
            connection_permits,
            outcomes,
            open: Mutex::default(),
            response_memory: Arc::new(Semaphore::new(ANSWER_BYTES_IN_FLIGHT_MAX)),
            response_waiters: Semaphore::new(RESPONSES_WAITING_MAX),
        }))
    }

    fn count(&self, activity: &'static str, result: &'static str, detail: &str) {
        if let Some(outcomes) = &self.0.outcomes {
            outcomes.add(
                &Outcome {
                    detail,
                    ..Outcome::new(activity, ("", ""), result)
                },
                1,
            );
        }
    }

    fn open(&self) -> MutexGuard<'_, OpenConnections> {
        self.0.open.lock()
    }

    /// Returns a slot for a new connection. If none is free, the longest idle connections are
    /// closed. Returns `None` if the address is at its limit and all its connections are busy.
    pub async fn admit(&self, address: IpAddr) -> Option<ConnectionSlot> {
        let origin = Origin::of(address);
        self.evict_from_origin(origin)?;
        let permit = self.acquire_permit().await?;

        let connection = Arc::new(OpenConnection::new(time::mono()));
        let mut open = self.open();
        let number = open.next_number;
        open.next_number += 1;
        open.by_origin
            .entry(origin)
            .or_default()
            .insert(number, Arc::clone(&connection));
        drop(open);

        self.count("connections", "opened", "");
        Some(ConnectionSlot {
            connections: self.clone(),
            origin,
            number,
            connection,
            _permit: permit,
        })
    }

    /// Evicts the longest idle connection of an origin that is at its limit. Returns `None` if all
    /// of them are busy.
    fn evict_from_origin(&self, origin: Origin) -> Option<()> {
        let mut open = self.open();
        let Some(of_origin) = open.by_origin.get_mut(&origin) else {
            return Some(());
        };
        if origin == Origin::Loopback || of_origin.len() < self.0.per_address {
            return Some(());
        }

        let (_, longest_idle) = of_origin
            .iter()
            .filter_map(|(number, connection)| Some((connection.idle_since()?, *number)))
            .min()?;
        of_origin.remove(&longest_idle)?.evict();
        self.count("idle connections", "no_room", "(`connections_per_address`)");
        Some(())
    }

    /// Waits for a permit of the total limit, and evicts connections while there is none.
    async fn acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        loop {
            if let Ok(permit) = Arc::clone(&self.0.connection_permits).try_acquire_owned() {
                return Some(permit);
            }

            self.evict_idle();
            // Evicted connections close as soon as their tasks run. If all were busy, one will soon
            // be idle.
            match timeout(
                ANSWER_TIMEOUT,
                Arc::clone(&self.0.connection_permits).acquire_owned(),
            )
            .await
            {
                Ok(permit) => return permit.ok(),
                Err(_elapsed) => {}
            }
        }
    }

    fn evict_idle(&self) {
        let now = time::mono();
        let mut open = self.open();
        let all = open
            .by_origin
            .iter()
            .flat_map(|(origin, of_origin)| of_origin.iter().map(|entry| (*origin, entry)));
        let mut idle: Vec<_> = all
            .filter_map(|(origin, (number, connection))| {
                Some((connection.evictable_since(now)?, origin, *number))
            })
            .collect();

        let eviction_count = self.0.max / EVICT_ONE_IN + 1;
        if idle.len() > eviction_count {
            idle.select_nth_unstable(eviction_count);
        }
        for (_, origin, number) in idle.into_iter().take(eviction_count) {
            if let Some(connection) = open
                .by_origin
                .get_mut(&origin)
                .and_then(|of_origin| of_origin.remove(&number))
            {
                connection.evict();
                self.count("idle connections", "no_room", "(`connections_max`)");
            }
        }
    }

    /// Reserves memory for a response. If there is none, the longest stalled readers are cut.
    /// Returns `None` if that does not help in time.
    pub async fn reserve_response_memory(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes.min(ANSWER_BYTES_IN_FLIGHT_MAX)).unwrap_or(u32::MAX);
        if let Ok(memory) = Arc::clone(&self.0.response_memory).try_acquire_many_owned(bytes) {
            return Some(memory);
        }

        let _waiting = self.0.response_waiters.try_acquire().ok()?;
        for _attempt in 0..4 {
            self.evict_stalled();
            let memory = Arc::clone(&self.0.response_memory).acquire_many_owned(bytes);
            match timeout(ANSWER_TIMEOUT / 2, memory).await {
                Ok(memory) => return memory.ok(),
                Err(_elapsed) => {}
            }
        }
        None
    }

    fn evict_stalled(&self) {
        let now = time::mono();
        let open = self.open();
        let all = open.by_origin.values().flat_map(BTreeMap::values);
        let mut stalled: Vec<_> = all
            .filter_map(|connection| Some((connection.stalls_since(now)?, connection)))
            .collect();
        stalled.sort_unstable_by_key(|(since, _)| *since);

        for (_, connection) in stalled.into_iter().take(CUT_AT_ONCE) {
            connection.evict();
            self.count("stalled connections", "no_room", "(memory for answers)");
        }
    }

    /// Waits until all connections have closed.
    pub async fn wait_until_empty(&self) {
        let all = u32::try_from(self.0.max).unwrap_or(u32::MAX);
        let _all = self.0.connection_permits.acquire_many(all).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::{ANSWER_BYTES_IN_FLIGHT_MAX, ConnectionTable, Origin};
    use ringfort_base::limits::CONNECTIONS_PER_ADDRESS;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn an_address_is_one_party_and_so_is_a_network_of_ipv6() {
        let same = |a: &str, b: &str| Origin::of(address(a)) == Origin::of(address(b));
        assert!(same("192.0.2.1", "::ffff:192.0.2.1"));
        assert!(!same("192.0.2.1", "192.0.2.2"));
        assert!(same("2001:db8:1:2::1", "2001:db8:1:2:ffff::9"));
        assert!(!same("2001:db8:1:2::1", "2001:db8:1:3::1"));
        for local in ["127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(Origin::of(address(local)), Origin::Loopback, "{local}");
        }
    }

    #[tokio::test]
    async fn past_its_share_an_address_makes_room_among_its_own() {
        let connections =
            ConnectionTable::new(super::ConnectionLimits::of(CONNECTIONS_PER_ADDRESS + 10));
        let other = connections.admit(address("192.0.2.9")).await.unwrap();
        let mut slots = Vec::new();
        for _ in 0..CONNECTIONS_PER_ADDRESS {
            slots.push(connections.admit(address("192.0.2.1")).await.unwrap());
        }
        // The first is busy, so the second is closed.
        let _busy = slots[0].connection.begin();
        let _newcomer = connections.admit(address("192.0.2.1")).await.unwrap();
        let gone = |at: usize| slots[at].connection.is_evicted();
        assert_eq!((gone(0), gone(1), gone(2)), (false, true, false));
        assert!(!other.connection.is_evicted());
    }

    #[tokio::test]
    async fn an_address_whose_connections_are_all_busy_gets_no_more() {
        let connections =
            ConnectionTable::new(super::ConnectionLimits::of(CONNECTIONS_PER_ADDRESS + 10));
        let mut slots = Vec::new();
        for _ in 0..CONNECTIONS_PER_ADDRESS {
            let slot = connections.admit(address("2001:db8::1")).await.unwrap();
            slots.push((slot.connection.begin(), slot));
        }
        assert!(
            connections.admit(address("2001:db8::2")).await.is_none(),
            "of the same network"
        );
        assert!(connections.admit(address("192.0.2.1")).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn in_a_full_house_the_idlest_makes_room_and_leaves_at_once() {
        let connections = ConnectionTable::new(super::ConnectionLimits::of(20));
        let mut slots = Vec::new();
        for _ in 0..20 {
            slots.push(connections.admit(address("127.0.0.1")).await.unwrap());
        }
        let busy = slots[0].connection.begin();
        let idlest = slots.remove(1);
        let closing = async {
            idlest.connection.timed_out().await;
            drop(idlest);
        };
        let (_left, newcomer) = tokio::join!(closing, connections.admit(address("127.0.0.1")));
        assert!(newcomer.is_some());
        assert!(!slots[0].connection.is_evicted());
        drop((busy, newcomer, slots));
        connections.wait_until_empty().await;
    }

    #[tokio::test]
    async fn an_answer_without_room_cuts_the_reader_that_let_its_own_wait() {
        let connections = ConnectionTable::new(super::ConnectionLimits::of(20));
        let slot = connections.admit(address("127.0.0.1")).await.unwrap();
        let quick = connections.admit(address("127.0.0.1")).await.unwrap();
        let stalled = slot.connection.begin();
        let _request = quick.connection.begin();
        let all = connections
            .reserve_response_memory(ANSWER_BYTES_IN_FLIGHT_MAX)
            .await
            .unwrap();
        stalled.record_ready(1);
        let cut = async {
            slot.connection.timed_out().await;
            drop(all);
        };
        let ((), memory) = tokio::join!(cut, connections.reserve_response_memory(20_000));
        assert!(memory.is_some());
        assert!(!quick.connection.is_evicted());
    }
}
