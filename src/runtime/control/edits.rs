//! Changes that people make to values by hand: the audit notes each, so that the page of a key can say who it was. Writes of
//! devices are too many for that.

use crate::caller::Caller;
use crate::control::Control;
use ringfort_proto::access::audit::Chain;
use ringfort_proto::cluster::ring;
use ringfort_proto::control::Command;
use ringfort_proto::kv::key::Key;

/// A change by hand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    pub by: String,
    /// Wall milliseconds.
    pub at_ms: u64,
}

impl Control {
    /// Notes a change that was made. Without a majority for the audit only the log has it: data can be changed all the same.
    pub async fn note_edit(&self, caller: &Caller, bucket: &str, key: &Key) {
        let Some(words) = self.edit_in_words(bucket, key) else { return };
        if let Err(error) = self.order_in_words(caller, words, Command::Note).await {
            tracing::warn!(%error, by = %caller.name, bucket, "a value was changed by hand, and the audit does not know it");
        }
    }

    /// Who changed a key by hand last, as far as the audit remembers.
    #[must_use]
    pub fn last_edit(&self, bucket: &str, key: &Key) -> Option<Edit> {
        let words = self.edit_in_words(bucket, key)?;
        let state = self.state();
        let edits = state.audit_chain(Chain::All).after(0).filter(|(_, entry)| entry.what == words);
        edits.last().map(|(_, entry)| Edit { by: entry.by.name.clone(), at_ms: entry.by.at_ms })
    }

    /// The key by its hash: names of keys may tell of people, and the audit is for many eyes.
    fn edit_in_words(&self, bucket: &str, key: &Key) -> Option<String> {
        let id = self.view().named(bucket).ok()?.id;
        Some(format!("changes a value in bucket `{bucket}` by hand (key {:016x})", ring::hash_of(id, key.as_bytes())))
    }
}
