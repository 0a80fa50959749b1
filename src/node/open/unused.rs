//! Lets the node of an unused single-node cluster join another cluster. Such clusters are common:
//! installing Ringfort's system package starts the service, which creates a cluster before anybody
//! can give the node a join token. The change of cluster has three steps:
//!
//! 1. The node sends a join request, and saves its new identity in [`STAGING_DIR`]. If the request
//!    is refused, nothing changes.
//! 2. The old identity file, `node.json`, is renamed to [`ABANDONED_IDENTITY_FILE`]. This step is
//!    the commit point.
//! 3. The old cluster's files are removed, and the new identity's files are copied into place,
//!    `node.json` last. After a crash, the next start repeats this step, even without a token.

use std::path::Path;
use std::{fs, io};

use crate::error::NodeOpenError;
use ringfort_cluster::join;
use ringfort_cluster::join::{JoinError, JoiningMachine, NONCE_FILE};
use ringfort_control::recover;
use ringfort_proto::cluster::invite::JoinToken;
use ringfort_proto::cluster::join::ExistingMember;
use ringfort_proto::control::State;
use ringfort_store::data_dir;
use ringfort_store::data_dir::DataDir;
use ringfort_store::identity::Identity;
use ringfort_store::journal::superblock;

/// The subdirectory that holds the node's new identity until that identity is installed.
const STAGING_DIR: &str = "joining";
const IDENTITY_FILE: &str = "node.json";
/// The name of the old identity file once the change of cluster is committed.
const ABANDONED_IDENTITY_FILE: &str = "node.given-up";
/// The file in the data directory in which `ringfort install` leaves the join token.
const JOIN_TOKEN_FILE: &str = "join";
/// The subdirectories whose contents belong to the old cluster. The list omits `slots`, the
/// directory of installed Ringfort releases. Releases belong to the machine, and one of them may be
/// running.
const CLUSTER_DIRS: [&str; 7] = [
    "journal", "index", "control", "blackbox", "crashes", "bundles", "identity",
];

/// Joins the token's cluster, unless this node's current cluster has been used.
pub(super) async fn change_cluster(
    dir: &DataDir,
    current_identity: &Identity,
    token: &JoinToken,
    joining_machine: &JoiningMachine,
) -> Result<(Identity, Vec<ExistingMember>), NodeOpenError> {
    if let Some(reason) = reason_to_stay(dir, current_identity) {
        remove_token_file(dir);
        return Err(NodeOpenError::OtherCluster {
            cluster: current_identity.cluster,
            reason_to_stay: reason,
        });
    }

    let staging_dir = dir.path().join(STAGING_DIR);
    data_dir::create_private_dir(&staging_dir)
        .and_then(|()| sync_dir(dir.path()))
        .map_err(io_error)?;
    let join_outcome = join::join(&staging_dir, token, joining_machine)
        .await
        .inspect_err(|error| {
            // Keep the token only after a disk error (`JoinError::Identity`). The supervisor
            // process then restarts the node, which tries to join again.
            if !matches!(error, JoinError::Identity(_)) {
                remove_token_file(dir);
            }
        })?;

    tracing::info!(cluster = %current_identity.cluster, "this cluster of one never stored anything, and is given up");
    let identity_dir = dir.subdir("identity");
    fs::rename(
        identity_dir.join(IDENTITY_FILE),
        identity_dir.join(ABANDONED_IDENTITY_FILE),
    )
    .map_err(io_error)?;
    finish_cluster_change(dir)?;
    Ok(join_outcome)
}

/// Completes a committed change of cluster, or cleans up after an uncommitted one. Call this
/// function before reading the node's identity.
pub(super) fn finish_cluster_change(dir: &DataDir) -> Result<(), NodeOpenError> {
    let staging_dir = dir.path().join(STAGING_DIR);
    let identity_dir = dir.subdir("identity");
    if !staging_dir.exists() {
        return Ok(());
    }

    let exists = |dir: &Path, name: &str| dir.join(name).try_exists().map_err(io_error);
    if !exists(&identity_dir, ABANDONED_IDENTITY_FILE)? {
        // The change was not committed, so remove the staged private keys. Keep the join request's
        // nonce: if the response was lost, the cluster recognises the retry by that nonce.
        return clear_dir(&staging_dir, |name| name == NONCE_FILE).map_err(io_error);
    }

    if !exists(&identity_dir, IDENTITY_FILE)? {
        install_staged_identity(dir, &staging_dir).map_err(io_error)?;
    }

    // Remove the staged files before the abandoned identity file. Otherwise a crash in between
    // would make the change look uncommitted, and the nonce would be kept. A clone of this data
    // directory could use that nonce to be admitted as this node.
    clear_dir(&staging_dir, |_| false).map_err(io_error)?;
    fs::remove_file(identity_dir.join(ABANDONED_IDENTITY_FILE))
        .and_then(|()| sync_dir(&identity_dir))
        .map_err(io_error)?;
    fs::remove_dir(&staging_dir).map_err(io_error)
}

/// Removes the old cluster's files and copies the staged identity in. `node.json` comes last,
/// because its presence shows that this step is complete.
fn install_staged_identity(dir: &DataDir, staging_dir: &Path) -> io::Result<()> {
    let identity_dir = dir.subdir("identity");
    let identity_bytes = fs::read(staging_dir.join(IDENTITY_FILE))?;

    // The rename that commits the change must be on disk before anything is removed.
    sync_dir(&identity_dir)?;
    for name in CLUSTER_DIRS {
        // Keep the status file `running.json`, because this node's supervisor process may be
        // writing to it.
        clear_dir(&dir.subdir(name), |name| {
            name == ABANDONED_IDENTITY_FILE || name.starts_with("running.json")
        })?;
    }

    for entry in fs::read_dir(staging_dir)? {
        let entry = entry?;
        if entry.file_name() != IDENTITY_FILE {
            data_dir::write_atomically(
                &identity_dir.join(entry.file_name()),
                &fs::read(entry.path())?,
            )?;
        }
    }
    data_dir::write_atomically(&identity_dir.join(IDENTITY_FILE), &identity_bytes)
}

/// Returns why this node must stay in its cluster, or `None` if it may leave. The node must also
/// stay if it cannot read its control state (the cluster's metadata).
fn reason_to_stay(dir: &DataDir, current_identity: &Identity) -> Option<&'static str> {
    if current_identity.has_joined {
        return Some("that cluster has other machines");
    }

    let control_dir = dir.subdir("control");
    match recover::read_state(&control_dir) {
        Ok((state, _)) if !current_identity.is_initialized || state.cluster_identity.is_some() => {
            first_sign_of_use(&state)
        }
        // The node's first start ended before it created the control state's journal, so nothing
        // was stored.
        Err(_missing)
            if !current_identity.is_initialized
                && !control_dir.join(superblock::FILE_NAME).exists() =>
        {
            None
        }
        Ok(_) | Err(_) => Some("what it holds cannot be read"),
    }
}

/// Describes the first sign that the cluster has been used, if there is one.
fn first_sign_of_use(state: &State) -> Option<&'static str> {
    // The id counters never decrease, so they reveal even buckets and members that were removed.
    let signs_of_use = [
        (state.generation > 0, "its settings were recovered"),
        (
            state.next_node_id > 2,
            "that cluster has or had other machines",
        ),
        (
            state.tasks.was_ever_used(),
            "it has or had tasks or programs",
        ),
        (state.next_bucket_id > 1, "it has or had buckets"),
        (!state.users.is_empty(), "it has users"),
        (!state.tokens.is_empty(), "it has tokens"),
        (!state.sections.fleets.is_empty(), "it has fleets"),
        (!state.invites.is_empty(), "it has invites"),
    ];
    signs_of_use
        .into_iter()
        .find_map(|(is_present, reason)| is_present.then_some(reason))
}

/// Removes the file with the join token. Otherwise every later start would retry the failed join,
/// and the node would never start in its own cluster.
fn remove_token_file(dir: &DataDir) {
    let path = dir.path().join(JOIN_TOKEN_FILE);
    match fs::remove_file(&path) {
        Ok(()) => tracing::warn!(
            "the join token is removed; the next start goes on in this machine's own cluster"
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            tracing::error!(%error, path = %path.display(), "remove this file, or no start will succeed")
        }
    }
}

/// Removes every entry of `dir` for which `should_keep` returns false. The directory itself stays,
/// because it may be a mount point.
fn clear_dir(dir: &Path, should_keep: impl Fn(&str) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&should_keep) {
            continue;
        }

        let path = entry.path();
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(path)?;
        } else {
            fs::remove_file(path)?;
        }
    }

    sync_dir(dir)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

fn io_error(source: io::Error) -> NodeOpenError {
    NodeOpenError::Io {
        doing: "leaving an unused cluster of one for another cluster",
        source,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_join_file_name_matches_that_of_the_installer() {
        assert_eq!(super::JOIN_TOKEN_FILE, ringfort_config::JOIN_TOKEN_FILE);
    }
}
