//! Defines the request with which a new machine joins the cluster, and the response. A machine
//! sends the request over TLS, and only after the receiving node has proved that it belongs to the
//! certificate authority in the join token.

use serde::{Deserialize, Serialize};

use ringfort_base::codec;
use ringfort_base::codec::DecodeError;
use ringfort_base::id::{ClusterId, NodeId};

const VERSION: u8 = 1;
/// A message's tag is part of its checksum, so that one kind of message never decodes as another.
const REQUEST_TAG: &[u8] = if cfg!(target_arch = "aarch64") {
    REQUEST_TAGS[1].1
} else {
    REQUEST_TAGS[0].1
};
const RESPONSE_TAG: &[u8] = b"welcome";
/// Each CPU architecture has its own request tag. An update installs the same binary on all
/// machines, so a cluster must not admit a machine of another architecture.
const REQUEST_TAGS: [(&str, &[u8]); 2] = [("x86_64", b"knock"), ("aarch64", b"knock aarch64")];

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The one-time secret from the join token.
    pub secret: [u8; 32],
    /// A random value that the machine reuses in retries, so that the cluster recognizes a retry
    /// after a lost response.
    pub nonce: [u8; 32],
    pub name: String,
    pub zone: String,
    pub weight: u32,
    /// The addresses at which other nodes reach the joining machine.
    pub addresses: Vec<String>,
    pub url: Option<String>,
    pub release: String,
}

/// An existing member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Neighbour {
    pub node: NodeId,
    pub addresses: Vec<String>,
}

/// The identity and the credentials that the cluster gives to a new node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The certificate of the cluster's certificate authority, as PEM.
    pub authority_certificate: String,
    /// The private key of the certificate authority.
    pub authority_key: String,
    /// The new node's certificate for connections between nodes.
    pub certificate: String,
    pub private_key: String,
    pub neighbours: Vec<Neighbour>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinResponse {
    Admitted(Box<Admitted>),
    /// A permanent refusal, with its reason.
    Refused(String),
    /// A temporary refusal, with its reason.
    RetryLater(String),
}

impl JoinRequest {
    /// Returns the architecture of the machine that sent this request, if it differs from this
    /// node's.
    pub fn mismatched_architecture(bytes: &[u8]) -> Option<&'static str> {
        REQUEST_TAGS
            .into_iter()
            .find(|(_, tag)| *tag != REQUEST_TAG && codec::verify(tag, bytes).is_ok())
            .map(|(name, _)| name)
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::seal(VERSION, REQUEST_TAG, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::unseal(VERSION, REQUEST_TAG, bytes)
    }
}

impl JoinResponse {
    pub fn encode(&self) -> Vec<u8> {
        codec::seal(VERSION, RESPONSE_TAG, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::unseal(VERSION, RESPONSE_TAG, bytes)
    }
}
