//! The connection table limits the number of open connections, in total and per client address. At
//! a limit, it evicts (closes) the longest-idle connection to admit a new one. When response memory
//! runs out, it evicts stalled connections, whose clients have stopped reading. It never evicts a
//! connection whose request is making progress.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use ringfort_observe::outcomes::{SeriesKind, SeriesResult};
use ringfort_runtime::connections::ConnectionLimits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::connection::OpenConnection;
use ringfort_base::limits::{RESPONSE_BYTES_IN_FLIGHT_MAX, RESPONSE_STALL_TIMEOUT};
use ringfort_base::time;
use ringfort_node::Node;
use ringfort_runtime::outcomes::{Outcome, OutcomeCounters};

/// The maximum number of responses that may wait for space in the response memory budget. The limit
/// is low because a waiting response already occupies memory outside the budget.
const RESPONSES_WAITING_MAX: usize = 32;

/// When the table is full, about `total_limit / EVICTION_BATCH_DIVISOR` connections are evicted at
/// once. Each eviction scans all connections, so batching saves scans.
const EVICTION_BATCH_DIVISOR: usize = 150;
/// How many stalled connections are evicted in one batch, to free the memory of their responses.
const STALLED_EVICTION_BATCH: usize = 8;

/// The client's address, as the per-address limit counts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceAddress {
    Loopback,
    V4(u32),
    /// An IPv6 /64 network. A provider assigns a whole /64 to one customer, who can use any address
    /// in it.
    V6(u64),
}

impl SourceAddress {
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

/// The table of the open connections on a node's listeners. The local control socket (a Unix socket
/// for operators) has a separate table.
#[derive(Clone)]
pub struct ConnectionTable(Arc<TableState>);

struct TableState {
    total_limit: usize,
    per_address_limit: usize,
    connection_permits: Arc<Semaphore>,
    metrics: Option<Arc<OutcomeCounters>>,
    open_connections: Mutex<OpenConnections>,
    response_memory: Arc<Semaphore>,
    waiting_response_permits: Semaphore,
}

#[derive(Default)]
struct OpenConnections {
    next_id: u64,
    by_source: BTreeMap<SourceAddress, BTreeMap<u64, Arc<OpenConnection>>>,
}

/// A connection's entry in the table, released when dropped.
pub struct ConnectionSlot {
    table: ConnectionTable,
    source: SourceAddress,
    id: u64,
    pub connection: Arc<OpenConnection>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut open_connections = self.table.lock_open_connections();
        if let Some(source_connections) = open_connections.by_source.get_mut(&self.source) {
            source_connections.remove(&self.id);
            if source_connections.is_empty() {
                open_connections.by_source.remove(&self.source);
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
        metrics: Option<Arc<OutcomeCounters>>,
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

    fn record_outcome(&self, activity: &'static str, result: SeriesResult, detail: &str) {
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

    /// Returns a slot for a new connection. If the table is full, evicts idle or stalled
    /// connections and waits for a free slot. Returns `None` if the address is at its limit and all
    /// its connections are busy.
    pub async fn admit(&self, address: IpAddr) -> Option<ConnectionSlot> {
        let source = SourceAddress::of(address);
        self.evict_from_source(source)?;
        let permit = self.acquire_permit().await?;

        let connection = Arc::new(OpenConnection::new(time::mono()));
        let mut open_connections = self.lock_open_connections();
        let id = open_connections.next_id;
        open_connections.next_id += 1;
        open_connections
            .by_source
            .entry(source)
            .or_default()
            .insert(id, Arc::clone(&connection));
        drop(open_connections);

        self.record_outcome("connections", SeriesResult::Opened, "");
        Some(ConnectionSlot {
            table: self.clone(),
            source,
            id,
            connection,
            _permit: permit,
        })
    }

    /// If `source` is at the per-address limit, evicts its longest-idle connection. Loopback
    /// addresses have no such limit. Returns `None` if an eviction is needed but all connections of
    /// `source` are busy.
    fn evict_from_source(&self, source: SourceAddress) -> Option<()> {
        let mut open_connections = self.lock_open_connections();
        let Some(source_connections) = open_connections.by_source.get_mut(&source) else {
            return Some(());
        };
        if source == SourceAddress::Loopback || source_connections.len() < self.0.per_address_limit
        {
            return Some(());
        }

        let (_, longest_idle_id) = source_connections
            .iter()
            .filter_map(|(id, connection)| Some((connection.idle_since()?, *id)))
            .min()?;
        source_connections.remove(&longest_idle_id)?.evict();
        self.record_outcome(
            "idle connections",
            SeriesResult::Evicted,
            "(`connections_per_address`)",
        );
        Some(())
    }

    /// Acquires a permit under the total connection limit. Evicts idle or stalled connections until
    /// a permit is free.
    async fn acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        loop {
            if let Ok(permit) = Arc::clone(&self.0.connection_permits).try_acquire_owned() {
                return Some(permit);
            }

            self.evict_idle_or_stalled();
            // Wait for an evicted connection to release its permit. If all connections were busy
            // and none was evicted, the timeout makes the loop try again.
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

    fn evict_idle_or_stalled(&self) {
        let now = time::mono();
        let mut open_connections = self.lock_open_connections();
        let all_connections =
            open_connections
                .by_source
                .iter()
                .flat_map(|(source, source_connections)| {
                    source_connections.iter().map(|entry| (*source, entry))
                });
        let mut evictable_connections: Vec<_> = all_connections
            .filter_map(|(source, (id, connection))| {
                Some((connection.evictable_since(now)?, source, *id))
            })
            .collect();

        let eviction_count = self.0.total_limit / EVICTION_BATCH_DIVISOR + 1;
        if evictable_connections.len() > eviction_count {
            evictable_connections.select_nth_unstable(eviction_count);
        }
        for (_, source, id) in evictable_connections.into_iter().take(eviction_count) {
            if let Some(connection) = open_connections
                .by_source
                .get_mut(&source)
                .and_then(|source_connections| source_connections.remove(&id))
            {
                connection.evict();
                self.record_outcome(
                    "idle connections",
                    SeriesResult::Evicted,
                    "(`connections_max`)",
                );
            }
        }
    }

    /// Reserves memory for a response. If too little is free, evicts the longest-stalled
    /// connections. Returns `None` if the memory does not become free in time, or if
    /// `RESPONSES_WAITING_MAX` responses are already waiting.
    pub async fn reserve_response_memory(&self, size_bytes: usize) -> Option<OwnedSemaphorePermit> {
        let size_bytes =
            u32::try_from(size_bytes.min(RESPONSE_BYTES_IN_FLIGHT_MAX)).unwrap_or(u32::MAX);
        if let Ok(memory) = Arc::clone(&self.0.response_memory).try_acquire_many_owned(size_bytes) {
            return Some(memory);
        }

        let _waiter_permit = self.0.waiting_response_permits.try_acquire().ok()?;
        for _attempt in 0..4 {
            self.evict_stalled();
            let memory = Arc::clone(&self.0.response_memory).acquire_many_owned(size_bytes);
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
            .by_source
            .values()
            .flat_map(BTreeMap::values);
        let mut stalled_connections: Vec<_> = all_connections
            .filter_map(|connection| Some((connection.stalled_since(now)?, connection)))
            .collect();
        stalled_connections.sort_unstable_by_key(|(since, _)| *since);

        for (_, connection) in stalled_connections.into_iter().take(STALLED_EVICTION_BATCH) {
            connection.evict();
            self.record_outcome(
                "stalled connections",
                SeriesResult::Evicted,
                "(memory for answers)",
            );
        }
    }

    /// Waits until all connections have closed.
    pub async fn wait_until_empty(&self) {
        // Acquiring all permits would make every free one count as an open connection.
        while self.0.connection_permits.available_permits() < self.0.total_limit {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use axum::http::{Response, Version};

    use super::{ConnectionTable, RESPONSE_BYTES_IN_FLIGHT_MAX, SourceAddress};
    use crate::answer::wrap_response;
    use ringfort_base::limits::CONNECTIONS_PER_ADDRESS_DEFAULT;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn source_is_one_ipv4_address_or_one_ipv6_network() {
        let is_same_source =
            |a: &str, b: &str| SourceAddress::of(address(a)) == SourceAddress::of(address(b));
        assert!(is_same_source("192.0.2.1", "::ffff:192.0.2.1"));
        assert!(!is_same_source("192.0.2.1", "192.0.2.2"));
        assert!(is_same_source("2001:db8:1:2::1", "2001:db8:1:2:ffff::9"));
        assert!(!is_same_source("2001:db8:1:2::1", "2001:db8:1:3::1"));
        for loopback_address in ["127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(
                SourceAddress::of(address(loopback_address)),
                SourceAddress::Loopback,
                "{loopback_address}"
            );
        }
    }

    #[tokio::test]
    async fn waiting_for_the_last_connection_does_not_inflate_the_count() {
        let table = ConnectionTable::new(super::ConnectionLimits::with_total(100));
        let slot = table.admit(address("192.0.2.1")).await.unwrap();
        let mut waiting = std::pin::pin!(table.wait_until_empty());

        assert!(futures_util::FutureExt::now_or_never(&mut waiting).is_none());
        assert_eq!(table.0.connection_permits.available_permits(), 99);

        drop(slot);
        waiting.await;
    }

    #[tokio::test]
    async fn address_at_its_limit_evicts_its_own_idle_connection() {
        let table = ConnectionTable::new(super::ConnectionLimits::with_total(
            CONNECTIONS_PER_ADDRESS_DEFAULT + 10,
        ));
        let other_client = table.admit(address("192.0.2.9")).await.unwrap();
        let mut slots = Vec::new();
        for _ in 0..CONNECTIONS_PER_ADDRESS_DEFAULT {
            slots.push(table.admit(address("192.0.2.1")).await.unwrap());
        }
        // The oldest connection is busy, so the second oldest is evicted.
        let _open_request = slots[0].connection.begin_request();
        let _new_slot = table.admit(address("192.0.2.1")).await.unwrap();
        let is_evicted = |index: usize| slots[index].connection.is_evicted();
        assert_eq!(
            (is_evicted(0), is_evicted(1), is_evicted(2)),
            (false, true, false)
        );
        assert!(!other_client.connection.is_evicted());
    }

    #[tokio::test]
    async fn address_at_its_limit_is_refused_if_all_its_connections_are_busy() {
        let table = ConnectionTable::new(super::ConnectionLimits::with_total(
            CONNECTIONS_PER_ADDRESS_DEFAULT + 10,
        ));
        let mut slots = Vec::new();
        for _ in 0..CONNECTIONS_PER_ADDRESS_DEFAULT {
            let slot = table.admit(address("2001:db8::1")).await.unwrap();
            slots.push((slot.connection.begin_request(), slot));
        }
        assert!(
            table.admit(address("2001:db8::2")).await.is_none(),
            "of the same network"
        );
        assert!(table.admit(address("192.0.2.1")).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn full_table_evicts_the_longest_idle_connection() {
        let table = ConnectionTable::new(super::ConnectionLimits::with_total(20));
        let mut slots = Vec::new();
        for _ in 0..20 {
            slots.push(table.admit(address("127.0.0.1")).await.unwrap());
        }
        let open_request = slots[0].connection.begin_request();
        let longest_idle_slot = slots.remove(1);
        let close_on_eviction = async {
            longest_idle_slot.connection.wait_for_close_reason().await;
            drop(longest_idle_slot);
        };
        let (_closed, new_slot) =
            tokio::join!(close_on_eviction, table.admit(address("127.0.0.1")));
        assert!(new_slot.is_some());
        assert!(!slots[0].connection.is_evicted());
        drop((open_request, new_slot, slots));
        table.wait_until_empty().await;
    }

    #[tokio::test]
    async fn a_stalled_connection_is_evicted_when_response_memory_runs_out() {
        let table = ConnectionTable::new(super::ConnectionLimits::with_total(20));
        let stalled_slot = table.admit(address("127.0.0.1")).await.unwrap();
        let healthy_slot = table.admit(address("127.0.0.1")).await.unwrap();
        let stalled_request = stalled_slot.connection.begin_request();
        let _request = healthy_slot.connection.begin_request();
        let all_memory = table
            .reserve_response_memory(RESPONSE_BYTES_IN_FLIGHT_MAX)
            .await
            .unwrap();
        stalled_request.record_ready_bytes(1);
        let release_on_eviction = async {
            stalled_slot.connection.wait_for_close_reason().await;
            drop(all_memory);
        };
        let ((), memory) = tokio::join!(release_on_eviction, table.reserve_response_memory(20_000));
        assert!(memory.is_some());
        assert!(!healthy_slot.connection.is_evicted());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_whose_response_gets_no_memory_is_not_reported_as_failed() {
        let table = ConnectionTable::new(super::ConnectionLimits::with_total(20));
        let slot = table.admit(address("127.0.0.1")).await.unwrap();
        let _all_memory = table
            .reserve_response_memory(RESPONSE_BYTES_IN_FLIGHT_MAX)
            .await
            .unwrap();

        for (is_read_only, expected_status) in [(true, 503), (false, 504)] {
            let large_response = Response::new(vec![0; 100_000].into());
            let request = slot.connection.begin_request();
            let response = wrap_response(
                &table,
                request,
                Version::HTTP_11,
                is_read_only,
                large_response,
            )
            .await;

            assert_eq!(response.status(), expected_status);
        }
    }
}
