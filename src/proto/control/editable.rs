//! Lists the kinds of resource that an operator can edit. Computes a digest of a resource's
//! definition, so that concurrent edits can be detected.
//!
//! Every node must compute the same digest, whichever release it runs. Therefore values are hashed
//! only in their stored encoding, and the set of hashed values must never change.

use serde::Serialize;

use super::State;
use ringfort_base::{checksum, codec};

/// A kind of resource whose definition an operator can edit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Editable {
    Bucket,
    Fleet,
    /// An external server that the deployed app calls.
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

    /// Returns an opaque tag for a resource's secrets. A form in the web console carries the tag
    /// instead of the secrets. If the submitted tag differs from the current tag, the secrets have
    /// changed since the form was loaded.
    pub fn secrets_tag(&self, kind: Editable, name: &str) -> String {
        self.hmac_of_digest(kind, name, self.secrets_digest(kind, name))
    }

    /// Returns an opaque tag that changes if the resource is removed and created again. A form in
    /// the web console carries the tag to detect that case. The tag of a server or a setting never
    /// changes.
    pub fn resource_generation_tag(&self, kind: Editable, name: &str) -> String {
        self.hmac_of_digest(kind, name, self.identity_digest(kind, name))
    }

    /// Hashes a resource's definition, secrets and identity. Leaves out a user's password, and
    /// runtime state such as a task's runs. Returns `None` if there is no such resource.
    pub(super) fn definition_digest(&self, kind: Editable, name: &str) -> Option<u64> {
        let sections = &self.sections;

        let fields_digest = match kind {
            Editable::Bucket => digest(&self.buckets.get(name)?.definition),
            Editable::Fleet => {
                let definition = &sections.fleets.get(name)?.definition;
                digest(&(definition, self.fleet_bytes_per_hour(name)))
            }
            Editable::Server => digest(sections.app.servers.get(name)?),
            // An unset setting still exists, with its default value, so it has a digest.
            Editable::Setting => digest(&sections.settings.get(name)),
            Editable::Sink => {
                let sink = sections.sinks.by_name.get(name)?;
                digest(&(&sink.definition, Vec::from_iter(sink.feeds.keys())))
            }
            Editable::Source => {
                let definition = &sections.sources.get(name)?.definition;
                let task_definition = self.tasks.by_name.get(name).map(|task| &task.definition);
                digest(&(definition, &definition.table_options, task_definition))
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
            // Hash the URL too, because its path may contain a secret.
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
            // A sink has no id, so use the ids of its feeds (its subscriptions, one per bucket). As
            // a side effect, a sink counts as recreated when its set of buckets changes.
            Editable::Sink => {
                let sink = self.sections.sinks.by_name.get(name);
                let feeds = sink.into_iter().flat_map(|sink| sink.feeds.values());
                digest(&Vec::from_iter(feeds.map(|feed| feed.id)))
            }
            Editable::Source | Editable::Task => {
                digest(&self.tasks.by_name.get(name).map(|task| task.id))
            }
            Editable::User => digest(&self.users.get(name).map(|user| user.created_ms)),
            Editable::Server | Editable::Setting => 0,
        }
    }

    /// Returns the HMAC of a digest, which is safe to send to clients. A plain digest would let a
    /// client check guesses of the hashed secrets. The HMAC also covers the resource's name, so two
    /// resources with the same secret get different HMACs.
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
