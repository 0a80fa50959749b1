//! The connection table limits open connections, in total and for each address. At a limit it
//! closes the longest idle connection to admit a new one. When responses need memory, it closes
//! clients that have stopped reading. It never closes a connection whose request is making
//! progress.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use ringfort_observe::outcomes::SeriesKind;
use ringfort_runtime::connections::ConnectionLimits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::connection::OpenConnection;
use ringfort_base::limits::{RESPONSE_BYTES_IN_FLIGHT_MAX, RESPONSE_STALL_TIMEOUT};
use ringfort_base::time;
use ringfort_node::Node;
use ringfort_runtime::outcomes::{Outcome, Outcomes};

/// The most responses that may wait at once for room in the response memory budget. The limit is
/// low because a waiting response already takes memory that the budget does not count.
const RESPONSES_WAITING_MAX: usize = 32;

/// At the total limit, the fraction 1 / `EVICTION_BATCH_DIVISOR` of the connections is evicted at
/// once. Batching saves time, because choosing what to evict requires a scan of all connections.
const EVICTION_BATCH_DIVISOR: usize = 150;
/// The number of stalled connections that are closed in one batch, to free the memory of their
/// responses.
const STALLED_EVICTION_BATCH: usize = 8;

/// The source of a connection, for the limit per address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    Loopback,
    V4(u32),
    /// An IPv6 /64 network. A provider assigns a whole /64 to one customer, who can use any address
    /// in it.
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

/// The connections of a node's listeners. The local control socket (a Unix socket for operators)
/// has its own table.
#[derive(Clone)]
pub struct ConnectionTable(Arc<TableState>);

struct TableState {
    total_limit: usize,
    per_address_limit: usize,
    connection_permits: Arc<Semaphore>,
    metrics: Option<Arc<Outcomes>>,
    open_connections: Mutex<OpenConnections>,
    response_memory: Arc<Semaphore>,
    waiting_response_permits: Semaphore,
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
        let mut open_connections = self.connections.lock_open_connections();
        if let Some(origin_connections) = open_connections.by_origin.get_mut(&self.origin) {
            origin_connections.remove(&self.number);
            if origin_connections.is_empty() {
                open_connections.by_origin.remove(&self.origin);
            }
        }
    }
}

impl ConnectionTable {
    pub fn new(limits: ConnectionLimits) -> Self {
        Self::with_permits(limits, Arc::new(Semaphore::new(limits.total)), None)
    }

    /// Creates the table for a node's clients. It reports opened and evicted connections to the
    /// node's metrics.
    pub fn for_node(node: &Node) -> Self {
        Self::with_permits(
            node.permits.connection_limits,
            node.permits.connection_permits.clone(),
            Some(node.request_outcomes.clone()),
        )
    }

    fn with_permits(
        limits: ConnectionLimits,
        connection_permits: Arc<Semaphore>,
        metrics: Option<Arc<Outcomes>>,
    ) -> Self {
        let ConnectionLimits {
            total: total_limit,
            per_address: per_address_limit,
        } = limits;
        Self(Arc::new(TableState {
            total_limit,
            per_address_limit,
            connection_permits,
            metrics,
            open_connections: Mutex::default(),
            response_memory: Arc::new(Semaphore::new(RESPONSE_BYTES_IN_FLIGHT_MAX)),
            waiting_response_permits: Semaphore::new(RESPONSES_WAITING_MAX),
        }))
    }

    fn record_outcome(&self, activity: &'static str, result: &'static str, detail: &str) {
        if let Some(metrics) = &self.0.metrics {
            metrics.add(
                &Outcome {
                    detail,
                    ..Outcome::new(activity, (SeriesKind::None, ""), result)
                },
                1,
            );
        }
    }

    fn lock_open_connections(&self) -> MutexGuard<'_, OpenConnections> {
        self.0.open_connections.lock()
    }

    /// Returns a slot for a new connection. If none is free, the longest idle connections are
    /// closed. Returns `None` if the address is at its limit and all its connections are busy.
    pub async fn admit(&self, address: IpAddr) -> Option<ConnectionSlot> {
        let origin = Origin::of(address);
        self.evict_from_origin(origin)?;
        let permit = self.acquire_permit().await?;

        let connection = Arc::new(OpenConnection::new(time::mono()));
        let mut open_connections = self.lock_open_connections();
        let number = open_connections.next_number;
        open_connections.next_number += 1;
        open_connections
            .by_origin
            .entry(origin)
            .or_default()
            .insert(number, Arc::clone(&connection));
        drop(open_connections);

        self.record_outcome("connections", "opened", "");
        Some(ConnectionSlot {
            connections: self.clone(),
            origin,
            number,
            connection,
            _permit: permit,
        })
    }

    /// Evicts the longest idle connection of an origin that is at its limit. Returns `None` if all
    /// connections of that origin are busy.
    fn evict_from_origin(&self, origin: Origin) -> Option<()> {
        let mut open_connections = self.lock_open_connections();
        let Some(origin_connections) = open_connections.by_origin.get_mut(&origin) else {
            return Some(());
        };
        if origin == Origin::Loopback || origin_connections.len() < self.0.per_address_limit {
            return Some(());
        }

        let (_, longest_idle) = origin_connections
            .iter()
            .filter_map(|(number, connection)| Some((connection.idle_since()?, *number)))
            .min()?;
        origin_connections.remove(&longest_idle)?.evict();
        self.record_outcome("idle connections", "no_room", "(`connections_per_address`)");
        Some(())
    }

    /// Waits until the total limit allows another connection, and evicts idle or stalled
    /// connections until it does.
    async fn acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        loop {
            if let Ok(permit) = Arc::clone(&self.0.connection_permits).try_acquire_owned() {
                return Some(permit);
            }

            self.evict_idle();
            // Evicted connections close as soon as their tasks run. If all were busy, retry after
            // the timeout, by which time some should be idle.
            match timeout(
                RESPONSE_STALL_TIMEOUT,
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
        let mut open_connections = self.lock_open_connections();
        let all_connections =
            open_connections
                .by_origin
                .iter()
                .flat_map(|(origin, origin_connections)| {
                    origin_connections.iter().map(|entry| (*origin, entry))
                });
        let mut evictable: Vec<_> = all_connections
            .filter_map(|(origin, (number, connection))| {
                Some((connection.evictable_since(now)?, origin, *number))
            })
            .collect();

        let eviction_count = self.0.total_limit / EVICTION_BATCH_DIVISOR + 1;
        if evictable.len() > eviction_count {
            evictable.select_nth_unstable(eviction_count);
        }
        for (_, origin, number) in evictable.into_iter().take(eviction_count) {
            if let Some(connection) = open_connections
                .by_origin
                .get_mut(&origin)
                .and_then(|origin_connections| origin_connections.remove(&number))
            {
                connection.evict();
                self.record_outcome("idle connections", "no_room", "(`connections_max`)");
            }
        }
    }

    /// Reserves memory for a response. If none is free, the connections that have been stalled
    /// longest are closed. Returns `None` if that does not help in time.
    pub async fn reserve_response_memory(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes.min(RESPONSE_BYTES_IN_FLIGHT_MAX)).unwrap_or(u32::MAX);
        if let Ok(memory) = Arc::clone(&self.0.response_memory).try_acquire_many_owned(bytes) {
            return Some(memory);
        }

        let _waiter_permit = self.0.waiting_response_permits.try_acquire().ok()?;
        for _attempt in 0..4 {
            self.evict_stalled();
            let memory = Arc::clone(&self.0.response_memory).acquire_many_owned(bytes);
            match timeout(RESPONSE_STALL_TIMEOUT / 2, memory).await {
                Ok(memory) => return memory.ok(),
                Err(_elapsed) => {}
            }
        }
        None
    }

    fn evict_stalled(&self) {
        let now = time::mono();
        let open_connections = self.lock_open_connections();
        let all_connections = open_connections
            .by_origin
            .values()
            .flat_map(BTreeMap::values);
        let mut stalled: Vec<_> = all_connections
            .filter_map(|connection| Some((connection.stalled_since(now)?, connection)))
            .collect();
        stalled.sort_unstable_by_key(|(since, _)| *since);

        for (_, connection) in stalled.into_iter().take(STALLED_EVICTION_BATCH) {
            connection.evict();
            self.record_outcome("stalled connections", "no_room", "(memory for answers)");
        }
    }

    /// Waits until all connections have closed.
    pub async fn wait_until_empty(&self) {
        let permit_count = u32::try_from(self.0.total_limit).unwrap_or(u32::MAX);
        let _all_permits = self.0.connection_permits.acquire_many(permit_count).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::{ConnectionTable, Origin, RESPONSE_BYTES_IN_FLIGHT_MAX};
    use ringfort_base::limits::CONNECTIONS_PER_ADDRESS;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn origin_is_one_ipv4_address_or_one_ipv6_network() {
        let is_same_origin = |a: &str, b: &str| Origin::of(address(a)) == Origin::of(address(b));
        assert!(is_same_origin("192.0.2.1", "::ffff:192.0.2.1"));
        assert!(!is_same_origin("192.0.2.1", "192.0.2.2"));
        assert!(is_same_origin("2001:db8:1:2::1", "2001:db8:1:2:ffff::9"));
        assert!(!is_same_origin("2001:db8:1:2::1", "2001:db8:1:3::1"));
        for local in ["127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(Origin::of(address(local)), Origin::Loopback, "{local}");
        }
    }

    #[tokio::test]
    async fn address_at_its_limit_evicts_its_own_idle_connection() {
        let connections = ConnectionTable::new(super::ConnectionLimits::with_total(
            CONNECTIONS_PER_ADDRESS + 10,
        ));
        let other_client = connections.admit(address("192.0.2.9")).await.unwrap();
        let mut slots = Vec::new();
        for _ in 0..CONNECTIONS_PER_ADDRESS {
            slots.push(connections.admit(address("192.0.2.1")).await.unwrap());
        }
        // The oldest connection is busy, so the second oldest is evicted.
        let _open_request = slots[0].connection.begin_request();
        let _newcomer = connections.admit(address("192.0.2.1")).await.unwrap();
        let is_evicted = |at: usize| slots[at].connection.is_evicted();
        assert_eq!(
            (is_evicted(0), is_evicted(1), is_evicted(2)),
            (false, true, false)
        );
        assert!(!other_client.connection.is_evicted());
    }

    #[tokio::test]
    async fn an_address_whose_connections_are_all_busy_gets_no_more() {
        let connections = ConnectionTable::new(super::ConnectionLimits::with_total(
            CONNECTIONS_PER_ADDRESS + 10,
        ));
        let mut slots = Vec::new();
        for _ in 0..CONNECTIONS_PER_ADDRESS {
            let slot = connections.admit(address("2001:db8::1")).await.unwrap();
            slots.push((slot.connection.begin_request(), slot));
        }
        assert!(
            connections.admit(address("2001:db8::2")).await.is_none(),
            "of the same network"
        );
        assert!(connections.admit(address("192.0.2.1")).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn full_table_evicts_the_longest_idle_connection() {
        let connections = ConnectionTable::new(super::ConnectionLimits::with_total(20));
        let mut slots = Vec::new();
        for _ in 0..20 {
            slots.push(connections.admit(address("127.0.0.1")).await.unwrap());
        }
        let open_request = slots[0].connection.begin_request();
        let longest_idle_slot = slots.remove(1);
        let closing = async {
            longest_idle_slot.connection.wait_for_close_reason().await;
            drop(longest_idle_slot);
        };
        let (_closed, newcomer) = tokio::join!(closing, connections.admit(address("127.0.0.1")));
        assert!(newcomer.is_some());
        assert!(!slots[0].connection.is_evicted());
        drop((open_request, newcomer, slots));
        connections.wait_until_empty().await;
    }

    #[tokio::test]
    async fn response_without_memory_evicts_a_stalled_reader() {
        let connections = ConnectionTable::new(super::ConnectionLimits::with_total(20));
        let slot = connections.admit(address("127.0.0.1")).await.unwrap();
        let healthy_slot = connections.admit(address("127.0.0.1")).await.unwrap();
        let stalled_request = slot.connection.begin_request();
        let _request = healthy_slot.connection.begin_request();
        let all_memory = connections
            .reserve_response_memory(RESPONSE_BYTES_IN_FLIGHT_MAX)
            .await
            .unwrap();
        stalled_request.record_ready_bytes(1);
        let release_on_eviction = async {
            slot.connection.wait_for_close_reason().await;
            drop(all_memory);
        };
        let ((), memory) = tokio::join!(
            release_on_eviction,
            connections.reserve_response_memory(20_000)
        );
        assert!(memory.is_some());
        assert!(!healthy_slot.connection.is_evicted());
    }
}
