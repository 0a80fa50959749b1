//! Applies the commands that change documents, and creates the internal bucket for the bodies of
//! their old versions. A document is a piece of configuration whose versions each take effect at a
//! given time.

use super::State;
use crate::applied::Applied;
use crate::documents::{BUCKET, DocumentCommand, Documents};
use crate::kv::bucket::Definition;
use crate::refusal::Refused;

impl State {
    pub(super) fn apply_document_command(
        &mut self,
        command: DocumentCommand,
    ) -> Result<Applied, Refused> {
        let mut documents = Documents::clone(&self.sections.documents);
        let applied = documents.apply(command, self.document_version_floor())?;

        if documents.has_documents() && !self.buckets.contains_key(BUCKET) {
            self.add_bucket(BUCKET.to_owned(), Definition::default());
        }
        self.sections.documents = documents.into();
        Ok(applied)
    }
}
