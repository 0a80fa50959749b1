//! Records manual edits of values in the audit, so that a key's page can show who made them. Device writes are too many
//! for that.

use crate::caller::Caller;
use crate::control::Control;
use ringfort_proto::access::audit::Chain;
use ringfort_proto::cluster::ring;
use ringfort_proto::control::Command;
use ringfort_proto::kv::key::Key;

const EDITS_VALUE: &str = "changes a value";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    pub by: String,
    /// Wall-clock time.
    pub at_ms: u64,
}

impl Control {
    /// Records an edit that has been made. Without a control majority it is only logged, so that data stays editable.
    pub async fn note_edit(&self, caller: &Caller, bucket: &str, key: &Key) {
        self.note_by_hand(caller, EDITS_VALUE, bucket, key).await;
    }

    /// Like [`Self::note_edit`], with other words for what was done.
    pub async fn note_by_hand(&self, caller: &Caller, does: &str, bucket: &str, key: &Key) {
        let Some(words) = self.edit_in_words(does, bucket, key) else { return };
        if let Err(error) = self.order_in_words(caller, words, Command::Note).await {
            tracing::warn!(%error, by = %caller.name, bucket, "a value was changed by hand, and the audit does not know it");
        }
    }

    /// The last manual edit of a key that is still in the audit.
    #[must_use]
    pub fn last_edit(&self, bucket: &str, key: &Key) -> Option<Edit> {
        let words = self.edit_in_words(EDITS_VALUE, bucket, key)?;
        let state = self.state();
        let edits = state.audit_chain(Chain::All).after(0).filter(|(_, entry)| entry.what == words);
        edits.last().map(|(_, entry)| Edit { by: entry.by.name.clone(), at_ms: entry.by.at_ms })
    }

    /// Names the key by its hash, because keys may contain personal data and many people read the audit.
    fn edit_in_words(&self, does: &str, bucket: &str, key: &Key) -> Option<String> {
        let id = self.view().of_any_kind(bucket).ok()?.id;
        Some(format!("{does} in bucket `{bucket}` by hand (key {:016x})", ring::hash_of(id, key.as_bytes())))
    }
}
