//! Runs openraft's storage test suite on [`Log`] and [`StateMachine`].

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::Log;
use crate::machine::StateMachine;
use crate::match_index::ReplicationProgress;
use crate::snapshot;
use crate::snapshot::SnapshotWriter;
use crate::types::RaftTypes;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_store::journal::recovery::JournalIdentity;

struct TempStoreBuilder;

impl StoreBuilder<RaftTypes, Log, StateMachine, TempDir> for TempStoreBuilder {
    async fn build(&self) -> Result<(TempDir, Log, StateMachine), StorageError<u64>> {
        let dir = tempfile::tempdir().unwrap();
        let journal_identity = JournalIdentity {
            cluster: ClusterId(5),
            node: NodeId(1),
            generation: 0,
            journal_id: 9,
        };
        let match_indexes = Arc::new(ReplicationProgress::new(0));
        let on_fatal_error = Box::new(|error: &_| panic!("{error}"));
        let (log, _) = Log::open(
            dir.path(),
            Some(journal_identity),
            None,
            Arc::clone(&match_indexes),
            on_fatal_error,
        )
        .unwrap();
        let snapshot_writer = Arc::new(SnapshotWriter::new(dir.path().join(snapshot::FILE_NAME)));
        let state_machine = StateMachine::new(
            snapshot::Snapshot::default(),
            snapshot_writer,
            match_indexes,
            log.format_level_hook.clone(),
        );
        Ok((dir, log, state_machine))
    }
}

#[test]
fn the_storage_passes_the_openraft_suite() {
    Suite::test_all(TempStoreBuilder).unwrap();
}
