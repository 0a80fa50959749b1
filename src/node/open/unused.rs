//! Lets a cluster of one that never stored anything join another cluster. A package starts the
//! service, and so founds such a cluster, before anybody can give it an invite.
//!
//! 1. The machine sends a join request, and saves its new identity in [`STAGED`]. A refusal changes
//!    nothing.
//! 2. `node.json` is renamed to [`GIVEN_UP`]. This step is the commit point.
//! 3. The old files are removed and the new identity is copied in, its `node.json` last. A start
//!    after a crash repeats this step, with or without a token.

use std::path::Path;
use std::{fs, io};

use crate::open::NodeOpenError;
use ringfort_cluster::join;
use ringfort_cluster::join::{Applicant, JoinError, NONCE_FILE};
use ringfort_control::recover;
use ringfort_proto::cluster::invite::JoinToken;
use ringfort_proto::cluster::join::Neighbour;
use ringfort_proto::control::State;
use ringfort_store::data_dir;
use ringfort_store::data_dir::DataDir;
use ringfort_store::identity::Identity;
use ringfort_store::journal::superblock;

/// A subdirectory that holds the identity in the new cluster until it is installed.
const STAGED: &str = "joining";
const WHO: &str = "node.json";
const GIVEN_UP: &str = "node.given-up";
/// In the data directory: the token that `ringfort install` left.
const JOIN_FILE: &str = "join";
/// What belongs to the old cluster. The releases in `slots` belong to the machine: one of them may
/// be running.
const EMPTIED: [&str; 7] = [
    "journal", "index", "control", "blackbox", "crashes", "bundles", "identity",
];

/// Joins the cluster of the token, if this node's own cluster holds nothing.
pub(super) async fn join_instead(
    dir: &DataDir,
    known: &Identity,
    token: &JoinToken,
    applicant: &Applicant,
) -> Result<(Identity, Vec<Neighbour>), NodeOpenError> {
    if let Some(holds) = what_it_holds(dir, known) {
        forget_token(dir);
        return Err(NodeOpenError::OtherCluster {
            cluster: known.cluster,
            holds,
        });
    }
    let staged = dir.path().join(STAGED);
    data_dir::make(&staged)
        .and_then(|()| sync(dir.path()))
        .map_err(failed)?;
    let joined = join::join(&staged, token, applicant)
        .await
        .inspect_err(|error| {
            // After trouble with the disk the supervisor tries again, and needs the token.
            if !matches!(error, JoinError::Identity(_)) {
                forget_token(dir);
            }
        })?;
    tracing::info!(cluster = %known.cluster, "this cluster of one never stored anything, and is given up");
    let identity = dir.sub("identity");
    fs::rename(identity.join(WHO), identity.join(GIVEN_UP)).map_err(failed)?;
    finish(dir)?;
    Ok(joined)
}

/// Completes a change of cluster that was decided, and cleans up after one that was not. Call it
/// before the identity is read.
pub(super) fn finish(dir: &DataDir) -> Result<(), NodeOpenError> {
    let staged = dir.path().join(STAGED);
    let identity = dir.sub("identity");
    if !staged.exists() {
        return Ok(());
    }
    let is_there = |dir: &Path, name: &str| dir.join(name).try_exists().map_err(failed);
    if !is_there(&identity, GIVEN_UP)? {
        // Remove the keys of a cluster that this node has not joined. The nonce stays, so that the
        // cluster recognises the machine after a lost response.
        return empty(&staged, |name| name == NONCE_FILE).map_err(failed);
    }
    if !is_there(&identity, WHO)? {
        replace(dir, &staged).map_err(failed)?;
    }
    // In this order, so that a crash leaves no nonce behind by which a copy of this directory would
    // pass for this node.
    empty(&staged, |_| false).map_err(failed)?;
    fs::remove_file(identity.join(GIVEN_UP))
        .and_then(|()| sync(&identity))
        .map_err(failed)?;
    fs::remove_dir(&staged).map_err(failed)
}

fn replace(dir: &DataDir, staged: &Path) -> io::Result<()> {
    let identity = dir.sub("identity");
    let who = fs::read(staged.join(WHO))?;
    // The decision must be on the disk before anything is removed.
    sync(&identity)?;
    for name in EMPTIED {
        // The supervisor writes `running.json` meanwhile.
        empty(&dir.sub(name), |name| {
            name == GIVEN_UP || name.starts_with("running.json")
        })?;
    }
    for entry in fs::read_dir(staged)? {
        let entry = entry?;
        if entry.file_name() != WHO {
            data_dir::write_whole(&identity.join(entry.file_name()), &fs::read(entry.path())?)?;
        }
    }
    data_dir::write_whole(&identity.join(WHO), &who)
}

/// Why this node must stay in its cluster, if it must. If in doubt, it stays.
fn what_it_holds(dir: &DataDir, known: &Identity) -> Option<&'static str> {
    if known.joined {
        return Some("that cluster has other machines");
    }
    let control = dir.sub("control");
    match recover::examine(&control) {
        Ok((state, _)) if !known.born || state.birth.is_some() => use_of(&state),
        // Its first start ended before there was a journal.
        Err(_missing) if !known.born && !control.join(superblock::NAME).exists() => None,
        Ok(_) | Err(_) => Some("what it holds cannot be read"),
    }
}

fn use_of(state: &State) -> Option<&'static str> {
    // Ids are never reused, so the counters also reveal removed buckets and members.
    let uses = [
        (state.generation > 0, "its settings were recovered"),
        (
            state.next_node > 2,
            "that cluster has or had other machines",
        ),
        (state.tasks.is_used(), "it has or had tasks or programs"),
        (state.next_bucket > 1, "it has or had buckets"),
        (!state.users.is_empty(), "it has users"),
        (!state.tokens.is_empty(), "it has tokens"),
        (!state.sections.fleets.is_empty(), "it has fleets"),
        (!state.invites.is_empty(), "it has invites"),
    ];
    uses.into_iter()
        .find_map(|(is_so, words)| is_so.then_some(words))
}

/// A token that stayed would keep this node from starting in its own cluster.
fn forget_token(dir: &DataDir) {
    let path = dir.path().join(JOIN_FILE);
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

/// The directory itself stays: it may be a mount point.
fn empty(dir: &Path, stays: impl Fn(&str) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().to_str().is_some_and(&stays) {
            let path = entry.path();
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(path)
            } else {
                fs::remove_file(path)
            }?;
        }
    }
    sync(dir)
}

fn sync(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

fn failed(source: io::Error) -> NodeOpenError {
    NodeOpenError::Io {
        doing: "leaving an unused cluster of one for another cluster",
        source,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_token_is_looked_for_where_an_installation_leaves_it() {
        assert_eq!(super::JOIN_FILE, ringfort_config::JOIN_FILE);
    }
}
