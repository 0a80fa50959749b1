//! Prepares the files of the control group for a start.

use crate::open::NodeOpenError;
use ringfort_control::copy;
use ringfort_control::recover::salvage;
use ringfort_store::data_dir::DataDir;
use ringfort_store::identity::Identity;
use ringfort_store::journal::recovery::Birth;

/// Replaces the damaged control directory of a member. Call it before the file `memory` is opened, which records that.
pub(super) fn prepare(dir: &DataDir, identity: &Identity, birth: Birth) -> Result<(), NodeOpenError> {
    let control = dir.sub("control");
    if !identity.born {
        // It belongs to a node that had this directory before.
        return copy::remove(&control).map_err(|source| NodeOpenError::Io { doing: "removing an old file", source });
    }

    if let Some((damage, aside)) = salvage::heal_member(&control, birth).map_err(NodeOpenError::Control)? {
        tracing::error!(
            %damage,
            kept_as = %aside.display(),
            "the control journal was damaged; this node gets the control state from the others; check its disk"
        );
    }
    Ok(())
}
