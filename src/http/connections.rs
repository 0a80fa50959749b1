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

/// Responses that may wait for the memory budget at once. Each is already in memory.
const ANSWERS_WAITING_MAX: usize = 32;

/// One in this many connections is closed at a time, because choosing them scans all.
const LEAVE_ONE_IN: usize = 150;
/// Stalled readers that are cut at a time to free the memory of their responses.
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
pub struct ConnectionTable(Arc<Shared>);

struct Shared {
    max: usize,
    per_address: usize,
    places: Arc<Semaphore>,
    outcomes: Option<Arc<Outcomes>>,
    open: Mutex<OpenConnections>,
    answers: Arc<Semaphore>,
    answers_waiting: Semaphore,
}

#[derive(Default)]
struct OpenConnections {
    next: u64,
    by_origin: BTreeMap<Origin, BTreeMap<u64, Arc<OpenConnection>>>,
}

/// A connection's entry in the table, released when dropped.
pub struct ConnectionSlot {
    connections: ConnectionTable,
    origin: Origin,
    number: u64,
    pub connection: Arc<OpenConnection>,
    _place: OwnedSemaphorePermit,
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
        Self::with(limits, Arc::new(Semaphore::new(limits.all)), None)
    }

    /// The table for a node's clients, which its diagnostics see.
    pub fn of_node(node: &Node) -> Self {
        Self::with(
            node.permits.connections,
            node.permits.connection_permits.clone(),
            Some(node.outcomes.clone()),
        )
    }

    fn with(
        limits: ConnectionLimits,
        places: Arc<Semaphore>,
        outcomes: Option<Arc<Outcomes>>,
    ) -> Self {
        let ConnectionLimits {
            all: max,
            per_address,
        } = limits;
        Self(Arc::new(Shared {
            max,
            per_address,
            places,
            outcomes,
            open: Mutex::default(),
            answers: Arc::new(Semaphore::new(ANSWER_BYTES_IN_FLIGHT_MAX)),
            answers_waiting: Semaphore::new(ANSWERS_WAITING_MAX),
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

    /// A slot for a new connection. If none is free, the longest idle connections are closed.
    /// `None` if the address is at its limit and all its connections are busy.
    pub async fn admit(&self, address: IpAddr) -> Option<ConnectionSlot> {
        let origin = Origin::of(address);
        self.make_room_at(origin)?;
        let place = self.place().await?;
        let connection = Arc::new(OpenConnection::new(time::mono()));
        let mut open = self.open();
        let number = open.next;
        open.next += 1;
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
            _place: place,
        })
    }

    fn make_room_at(&self, origin: Origin) -> Option<()> {
        let mut open = self.open();
        let Some(of_origin) = open.by_origin.get_mut(&origin) else {
            return Some(());
        };
        if origin == Origin::Loopback || of_origin.len() < self.0.per_address {
            return Some(());
        }
        let idlest = of_origin
            .iter()
            .filter_map(|(number, connection)| Some((connection.idle_since()?, *number)))
            .min();
        of_origin.remove(&idlest?.1)?.send_away();
        self.count("idle connections", "no_room", "(`connections_per_address`)");
        Some(())
    }

    async fn place(&self) -> Option<OwnedSemaphorePermit> {
        loop {
            if let Ok(place) = Arc::clone(&self.0.places).try_acquire_owned() {
                return Some(place);
            }
            self.make_room();
            // Evicted connections close as soon as their tasks run. If all were busy, one will soon
            // be idle.
            match timeout(ANSWER_TIMEOUT, Arc::clone(&self.0.places).acquire_owned()).await {
                Ok(place) => return place.ok(),
                Err(_elapsed) => {}
            }
        }
    }

    fn make_room(&self) {
        let now = time::mono();
        let mut open = self.open();
        let all = open
            .by_origin
            .iter()
            .flat_map(|(origin, of_origin)| of_origin.iter().map(|one| (*origin, one)));
        let mut idle: Vec<_> = all
            .filter_map(|(origin, (number, connection))| {
                Some((connection.rests_since(now)?, origin, *number))
            })
            .collect();
        let leaving = self.0.max / LEAVE_ONE_IN + 1;
        if idle.len() > leaving {
            idle.select_nth_unstable(leaving);
        }
        for (_, origin, number) in idle.into_iter().take(leaving) {
            if let Some(connection) = open
                .by_origin
                .get_mut(&origin)
                .and_then(|of_origin| of_origin.remove(&number))
            {
                connection.send_away();
                self.count("idle connections", "no_room", "(`connections_max`)");
            }
        }
    }

    /// Reserves memory for a response. If there is none, the longest stalled readers are cut.
    /// `None` if that does not help in time.
    pub async fn room_for(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes.min(ANSWER_BYTES_IN_FLIGHT_MAX)).unwrap_or(u32::MAX);
        if let Ok(room) = Arc::clone(&self.0.answers).try_acquire_many_owned(bytes) {
            return Some(room);
        }
        let _waiting = self.0.answers_waiting.try_acquire().ok()?;
        for _patience in 0..4 {
            self.cut_the_slowest();
            let room = Arc::clone(&self.0.answers).acquire_many_owned(bytes);
            match timeout(ANSWER_TIMEOUT / 2, room).await {
                Ok(room) => return room.ok(),
                Err(_elapsed) => {}
            }
        }
        None
    }

    fn cut_the_slowest(&self) {
        let now = time::mono();
        let open = self.open();
        let all = open.by_origin.values().flat_map(BTreeMap::values);
        let mut slow: Vec<_> = all
            .filter_map(|connection| Some((connection.stalls_since(now)?, connection)))
            .collect();
        slow.sort_unstable_by_key(|(since, _)| *since);
        for (_, connection) in slow.into_iter().take(CUT_AT_ONCE) {
            connection.send_away();
            self.count("stalled connections", "no_room", "(memory for answers)");
        }
    }

    /// Returns when all connections have closed.
    pub async fn emptied(&self) {
        let all = u32::try_from(self.0.max).unwrap_or(u32::MAX);
        let _all = self.0.places.acquire_many(all).await;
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
        let gone = |at: usize| slots[at].connection.is_sent_away();
        assert_eq!((gone(0), gone(1), gone(2)), (false, true, false));
        assert!(!other.connection.is_sent_away());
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
        let leaving = async {
            idlest.connection.overstayed().await;
            drop(idlest);
        };
        let (_left, newcomer) = tokio::join!(leaving, connections.admit(address("127.0.0.1")));
        assert!(newcomer.is_some());
        assert!(!slots[0].connection.is_sent_away());
        drop((busy, newcomer, slots));
        connections.emptied().await;
    }

    #[tokio::test]
    async fn an_answer_without_room_cuts_the_reader_that_let_its_own_wait() {
        let connections = ConnectionTable::new(super::ConnectionLimits::of(20));
        let slot = connections.admit(address("127.0.0.1")).await.unwrap();
        let quick = connections.admit(address("127.0.0.1")).await.unwrap();
        let slow = slot.connection.begin();
        let _asked = quick.connection.begin();
        let all = connections
            .room_for(ANSWER_BYTES_IN_FLIGHT_MAX)
            .await
            .unwrap();
        slow.hand_out(1);
        let cut = async {
            slot.connection.overstayed().await;
            drop(all);
        };
        let ((), room) = tokio::join!(cut, connections.room_for(20_000));
        assert!(room.is_some() && !quick.connection.is_sent_away());
    }
}
