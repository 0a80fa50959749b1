//! Defines the request with which a new machine joins the cluster, and the response. The machine
//! sends the request over TLS, and only to a node whose certificate comes from the certificate
//! authority named in the join token.

use serde::{Deserialize, Serialize};

use ringfort_base::codec;
use ringfort_base::codec::DecodeError;
use ringfort_base::id::{ClusterId, NodeId};

const VERSION: u8 = 1;
/// The request tag for this build's CPU architecture. A tag is a constant that is hashed into a
/// message's checksum, so that one kind of message never decodes as another.
const REQUEST_TAG: &[u8] = if cfg!(target_arch = "aarch64") {
    REQUEST_TAGS[1].1
} else {
    REQUEST_TAGS[0].1
};
const RESPONSE_TAG: &[u8] = b"welcome";
/// The request tag of each CPU architecture. The tags differ so that a cluster rejects a machine of
/// another architecture. Architectures cannot be mixed, because an upgrade installs the same binary
/// on all machines.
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

/// An existing member of the cluster, and its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExistingMember {
    pub node: NodeId,
    pub addresses: Vec<String>,
}

/// The identity and the credentials that the cluster issues to a new node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinCredentials {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The certificate of the cluster's certificate authority, as PEM.
    pub authority_certificate: String,
    /// The private key of the certificate authority.
    pub authority_key: String,
    /// The new node's certificate for connections between nodes.
    pub certificate: String,
    pub private_key: String,
    pub members: Vec<ExistingMember>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinResponse {
    Admitted(Box<JoinCredentials>),
    /// A permanent refusal, with its reason.
    Refused(String),
    /// A temporary refusal, with its reason.
    RetryLater(String),
}

impl JoinRequest {
    /// Returns the sender's CPU architecture if `bytes` is a join request from a different
    /// architecture than this node's.
    pub fn mismatched_architecture(bytes: &[u8]) -> Option<&'static str> {
        REQUEST_TAGS
            .into_iter()
            .find(|(_, tag)| *tag != REQUEST_TAG && codec::verify(tag, bytes).is_ok())
            .map(|(architecture, _)| architecture)
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode_checked(VERSION, REQUEST_TAG, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_checked(VERSION, REQUEST_TAG, bytes)
    }
}

impl JoinResponse {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_checked(VERSION, RESPONSE_TAG, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_checked(VERSION, RESPONSE_TAG, bytes)
    }
}
