//! The stored form of a strong key. [`crate::paxos`] has the protocol that changes it.
//!
//! What an owner holds is a [`cell`], stored as an ordinary object. Its merge takes the higher of
//! each ballot, so hints, repair, handoff and refill move promises and values alike.

pub mod cell;
pub mod outbox;
