//! Measures the serialized size of each *piece* (named component) of the replicated Raft [`State`],
//! such as "users" or "buckets". A piece's data may be in the state's fixed fields, in its optional
//! [`Sections`], or in both.

use std::collections::BTreeMap;

use serde::Serialize;

use ringfort_proto::control::State;
use ringfort_proto::control::stored::Sections;

/// Two settings are fixed fields of [`State`]: `layout_commit` and `handoff_pause`. All other
/// settings are entries of `Sections::settings`.
const ALWAYS_STORED_SETTINGS: u64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct PieceSize {
    pub entries: u64,
    /// The serialized size, which is the same on every node.
    pub bytes: u64,
}

/// Returns the size of each piece of the Raft state, by name.
pub(super) fn piece_sizes(state: &State) -> BTreeMap<&'static str, PieceSize> {
    // Destructure without `..`, so that a new field fails to compile until it is counted here.
    let State {
        cluster_identity: identity,
        buckets,
        next_bucket_id,
        tokens,
        tokens_by_hash,
        next_token_id,
        users,
        sessions,
        audit,
        access_audit,
        members,
        next_node_id,
        generation,
        layout,
        staged_plan,
        next_plan_id,
        accepted_lost_nodes,
        invites,
        next_invite_id,
        departure_count,
        tasks,
        sections,
        // Counted as settings below.
        layout_commit: _,
        handoff_pause: _,
        upgrade: _,
    } = state;

    let session_audit = &sections.session_audit;
    let audit_entries = [audit, access_audit, session_audit]
        .iter()
        .map(|audit_log| audit_log.entries().count())
        .sum();
    let audit_bytes = encoded_size(&(audit, access_audit))
        + size_unless_default(&[audit.records(), access_audit.records()])
        + size_unless_default(session_audit)
        + size_unless_default(&session_audit.records());

    let sizes_outside_sections = [
        (
            "identity",
            usize::from(identity.is_some()),
            encoded_size(&(identity, generation)),
        ),
        (
            "buckets",
            buckets.len(),
            encoded_size(&(buckets, next_bucket_id)),
        ),
        (
            "tokens",
            tokens.len(),
            encoded_size(&(tokens, tokens_by_hash, next_token_id)),
        ),
        ("users", users.len(), encoded_size(users)),
        ("sessions", sessions.len(), encoded_size(sessions)),
        (
            "members",
            members.len(),
            encoded_size(&(members, next_node_id, departure_count)),
        ),
        (
            "layout",
            layout.assignments().count(),
            encoded_size(&(layout, accepted_lost_nodes)),
        ),
        (
            "plan",
            usize::from(staged_plan.is_some()),
            encoded_size(&(staged_plan, next_plan_id)),
        ),
        (
            "invites",
            invites.len(),
            encoded_size(&(invites, next_invite_id)),
        ),
        ("audit", audit_entries, audit_bytes),
        (
            "tasks",
            tasks.by_name.len(),
            size_unless_default(tasks) + size_unless_default(&tasks.sessions),
        ),
        // These pieces are stored only in sections, whose bytes are added below.
        ("app", sections.app.versions.len(), 0),
        ("documents", sections.documents.all.len(), 0),
        ("sources", sections.sources.len(), 0),
        ("sinks", sections.sinks.by_name.len(), 0),
        ("fleets", sections.fleets.len(), 0),
        ("site", usize::from(state.site_link().is_some()), 0),
    ];

    let section_bytes_by_piece = section_bytes(sections);
    let mut pieces = BTreeMap::from(sizes_outside_sections.map(|(name, entries, bytes)| {
        let bytes = bytes + section_bytes_by_piece.get(name).unwrap_or(&0);
        let entries = entries as u64;
        (name, PieceSize { entries, bytes })
    }));

    // All remaining bytes count towards the piece "settings", including the tags and lengths that
    // frame the sections.
    let bytes = encoded_size(state).saturating_sub(pieces.values().map(|size| size.bytes).sum());
    let entries = ALWAYS_STORED_SETTINGS + sections.settings.len() as u64;
    pieces.insert("settings", PieceSize { entries, bytes });
    pieces
}

/// Returns the serialized size of the optional sections, summed by piece name.
fn section_bytes(sections: &Sections) -> BTreeMap<&'static str, u64> {
    let Sections {
        session_audit: _,
        documents,
        sources,
        sinks,
        site,
        fence_floors,
        schemas,
        removed_tokens,
        fleets,
        fleet_write_limits,
        fleet_generations,
        app,
        sink_authorizations,
        trust,
        site_app_state,
        timestamp_floors,
        app_secrets,
        user_groups,
        history,
        app_buckets,
        // Counted as settings.
        restored_copy: _,
        format: _,
        settings: _,
        hub: _,
        operations: _,
        backup_chains: _,
        backup_histories: _,
        standby: _,
        rolled_back_package: _,
        last_full_restore_ms: _,
        first_bucket_scoped_by_name: _,
    } = sections;

    BTreeMap::from([
        (
            "buckets",
            size_unless_default(schemas)
                + size_unless_default(fence_floors)
                + size_unless_default(timestamp_floors),
        ),
        ("identity", size_unless_default(history)),
        ("tokens", size_unless_default(removed_tokens)),
        ("members", size_unless_default(trust)),
        (
            "app",
            size_unless_default(app)
                + size_unless_default(site_app_state)
                + size_unless_default(app_secrets)
                + size_unless_default(app_buckets),
        ),
        ("users", size_unless_default(user_groups)),
        ("documents", size_unless_default(documents)),
        ("sources", size_unless_default(sources)),
        (
            "sinks",
            size_unless_default(sinks) + size_unless_default(sink_authorizations),
        ),
        (
            "fleets",
            size_unless_default(fleets)
                + size_unless_default(fleet_write_limits)
                + size_unless_default(fleet_generations),
        ),
        (
            "site",
            size_unless_default(site) + size_unless_default(&site.buckets_without_ttl),
        ),
    ])
}

/// The stored size of `part`. It is 0 for the default value, which is not stored.
fn size_unless_default<T: Serialize + Default + PartialEq>(part: &T) -> u64 {
    if *part == T::default() {
        0
    } else {
        encoded_size(part)
    }
}

/// Returns the size of `value` in the postcard encoding, without allocating the encoded bytes.
fn encoded_size(value: &impl Serialize) -> u64 {
    postcard::serialized_size(value).unwrap_or_default() as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::piece_sizes;
    use crate::shared::Kind;
    use crate::shared::pieces::PIECES;
    use ringfort_base::id::NodeId;
    use ringfort_proto::control::{State, User};

    #[test]
    fn exactly_the_consensus_pieces_are_measured() {
        let measured_names: BTreeSet<&str> = piece_sizes(&State::default()).into_keys().collect();
        let consensus_pieces = PIECES.iter().filter(|piece| piece.kind == Kind::Consensus);
        assert_eq!(
            measured_names,
            consensus_pieces.map(|piece| piece.name).collect()
        );
    }

    #[test]
    fn the_pieces_add_up_to_the_whole_state() {
        let mut state = State::default();
        let user = User {
            password_hash: "!".to_owned(),
            scopes: Vec::new(),
            created_ms: 1,
        };
        state.users.insert("ops".to_owned(), user);

        let sizes = piece_sizes(&state);
        let total: u64 = sizes.values().map(|size| size.bytes).sum();
        assert_eq!(total, postcard::to_vec(&state).unwrap().len() as u64);
        assert_eq!((sizes["users"].entries, sizes["users"].bytes), (1, 9));
    }

    #[test]
    fn pinned_keys_and_the_app_do_not_count_as_settings() {
        let mut state = State::default();
        state
            .sections
            .trust
            .pinned_keys
            .insert(NodeId(1), vec![0; 1000]);
        state.sections.app.revision = 1;
        state.sections.app.paused_jobs.insert("j".repeat(2000));

        let sizes = piece_sizes(&state);
        assert!((1000..1100).contains(&sizes["members"].bytes));
        assert!((2000..2100).contains(&sizes["app"].bytes));
        assert!(sizes["settings"].bytes < 100);
    }
}
