//! Lists the kinds of definition that an operator can edit, and computes digests that reveal when a
//! definition has changed.
//!
//! Every node must compute the same digest, whatever its release. A digest therefore covers only
//! values in their stored encoding, and the set of covered values must never change.

use serde::Serialize;

use super::State;
use ringfort_base::{checksum, codec};

/// A kind of resource whose definition an operator can edit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Editable {
    Bucket,
    Fleet,
    /// A server that the app calls.
    Server,
    Setting,
    Sink,
    Source,
    Task,
    User,
}

impl Editable {
    pub fn noun(self) -> &'static str {
        match self {
            Self::Bucket => "bucket",
            Self::Fleet => "fleet",
            Self::Server => "server",
            Self::Setting => "setting",
            Self::Sink => "sink",
            Self::Source => "source",
            Self::Task => "task",
            Self::User => "user",
        }
    }
}

impl State {
    /// The quoted ETag of a definition, or `None` if there is no such resource.
    pub fn etag(&self, kind: Editable, name: &str) -> Option<String> {
        let digest = self.definition_digest(kind, name)?;
        Some(format!("\"{}\"", self.hmac_of_digest(kind, name, digest)))
    }

    /// Returns an opaque tag for a resource's secrets. A console form carries the tag instead of
    /// the secrets, so that saving the form detects whether they have changed meanwhile.
    pub fn secrets_tag(&self, kind: Editable, name: &str) -> String {
        self.hmac_of_digest(kind, name, self.secrets_digest(kind, name))
    }

    /// Returns an opaque tag by which a console form detects that its resource was removed and
    /// created again.
    pub fn identity_tag(&self, kind: Editable, name: &str) -> String {
        self.hmac_of_digest(kind, name, self.identity_digest(kind, name))
    }

    /// Hashes everything that an operator sets on a resource, but no runtime state such as a task's
    /// runs. `None` if there is no such resource.
    pub(super) fn definition_digest(&self, kind: Editable, name: &str) -> Option<u64> {
        let sections = &self.sections;

        let fields_digest = match kind {
            Editable::Bucket => digest(&self.buckets.get(name)?.definition),
            Editable::Fleet => {
                let definition = &sections.fleets.get(name)?.definition;
                digest(&(definition, self.fleet_bytes_per_hour(name)))
            }
            Editable::Server => digest(sections.app.servers.get(name)?),
            // An unset setting has its default value, so it gets a digest too.
            Editable::Setting => digest(&sections.settings.get(name)),
            Editable::Sink => {
                let sink = sections.sinks.by_name.get(name)?;
                digest(&(&sink.definition, Vec::from_iter(sink.feeds.keys())))
            }
            Editable::Source => {
                let definition = &sections.sources.get(name)?.definition;
                let schedule = self.tasks.by_name.get(name).map(|task| &task.definition);
                digest(&(definition, &definition.table, schedule))
            }
            Editable::Task => digest(&self.tasks.by_name.get(name)?.definition),
            Editable::User => digest(&self.users.get(name)?.scopes),
        };
        let secrets_digest = self.secrets_digest(kind, name);
        Some(digest(&(
            fields_digest,
            secrets_digest,
            self.identity_digest(kind, name),
        )))
    }

    fn secrets_digest(&self, kind: Editable, name: &str) -> u64 {
        let sections = &self.sections;

        match kind {
            // The path of a URL may be a secret.
            Editable::Server => {
                let server = sections.app.servers.get(name);
                digest(&server.map(|server| (&server.url, &server.secret)))
            }
            Editable::Setting => digest(&sections.settings.get(name)),
            Editable::Sink => {
                let secret = sections.sinks.by_name.get(name).map(|sink| &sink.secret);
                digest(&(secret, sections.sink_authorizations.get(name)))
            }
            Editable::Source => digest(&sections.sources.get(name).map(|source| &source.secret)),
            Editable::Bucket | Editable::Fleet | Editable::Task | Editable::User => 0,
        }
    }

    /// Hashes the fields that distinguish a resource from a removed resource of the same name.
    fn identity_digest(&self, kind: Editable, name: &str) -> u64 {
        match kind {
            Editable::Bucket => digest(&self.buckets.get(name).map(|bucket| bucket.id)),
            Editable::Fleet => self.fleet_generation(name),
            // A sink has no id, but each of its feeds (its subscription to one bucket) has an id.
            // So a sink whose buckets have changed counts as a different sink.
            Editable::Sink => {
                let sink = self.sections.sinks.by_name.get(name);
                let feeds = sink.into_iter().flat_map(|sink| sink.feeds.values());
                digest(&Vec::from_iter(feeds.map(|feed| feed.id)))
            }
            Editable::Source | Editable::Task => {
                digest(&self.tasks.by_name.get(name).map(|task| task.id))
            }
            Editable::User => digest(&self.users.get(name).map(|user| user.made_ms)),
            Editable::Server | Editable::Setting => 0,
        }
    }

    /// Returns the HMAC of a digest, for sending to clients. With the plain digest, a client could
    /// test guesses of the secrets that the digest covers. The HMAC includes the resource's name,
    /// so a client cannot detect that two resources have the same secret either.
    fn hmac_of_digest(&self, kind: Editable, name: &str, digest: u64) -> String {
        let Some(identity) = &self.cluster_identity else {
            return String::new();
        };

        let text = format!("{}\0{digest:x}\0{name}", kind.noun());
        let key = identity.context_secret();
        codec::hex(&key.reveal().mac_16(&[b"definition", text.as_bytes()]))
    }
}

pub(super) fn digest(value: &impl Serialize) -> u64 {
    let mut bytes = Vec::new();
    codec::append(&mut bytes, value);
    checksum::sha256_u64(&[&bytes])
}
