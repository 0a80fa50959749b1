//! Defines the join request and its response. A machine sends the request over TLS, and only after the node has proved
//! the authority named in the join token.

use serde::{Deserialize, Serialize};

use ringfort_base::codec;
use ringfort_base::codec::DecodeError;
use ringfort_base::id::{ClusterId, NodeId};

/// The format of both.
const VERSION: u8 = 1;
/// Told apart from other sealed bytes.
const KNOCK: &[u8] = b"knock";
/// See [`KNOCK`].
const WELCOME: &[u8] = b"welcome";

/// May I come in?
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub secret: [u8; 32],
    /// Made by the machine once: who asks again after a lost answer is told by it.
    pub nonce: [u8; 32],
    /// Its name for people.
    pub name: String,
    pub zone: String,
    pub weight: u32,
    /// Where other nodes reach it.
    pub addresses: Vec<String>,
    pub url: Option<String>,
    pub release: String,
}

/// A node that is there already.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Neighbour {
    pub node: NodeId,
    pub addresses: Vec<String>,
}

/// Come in.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    pub cluster: ClusterId,
    /// The number that the machine is given.
    pub node: NodeId,
    /// The authority's certificate, as PEM.
    pub authority: String,
    pub authority_key: String,
    /// The node's certificate among nodes.
    pub certificate: String,
    pub key: String,
    pub neighbours: Vec<Neighbour>,
}

/// What is answered.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinResponse {
    Admitted(Box<Admitted>),
    /// No, for ever: in words.
    Refused(String),
    /// Not now: in words.
    Later(String),
}

impl JoinRequest {
    /// Bytes for the wire.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::seal(VERSION, KNOCK, self)
    }

    /// Reverses [`JoinRequest::encode`].
    ///
    /// # Errors
    /// The bytes are no knock.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::unseal(VERSION, KNOCK, bytes)
    }
}

impl JoinResponse {
    /// Bytes for the wire.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::seal(VERSION, WELCOME, self)
    }

    /// Reverses [`JoinResponse::encode`].
    ///
    /// # Errors
    /// The bytes are no answer to a knock.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::unseal(VERSION, WELCOME, bytes)
    }
}
