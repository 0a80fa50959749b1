//! Tests how the cluster state records and encodes admin operations: issued invites, verified
//! releases and granted restarts.

use super::{
    AdminOperations, AuditAction, Invite, IssuingAdmin, MIN_RESTART_INTERVAL_MS, NodeId, State, Via,
};
use crate::access::audit::record::AuditRecord;
use crate::access::audit::{AUDIT_ENTRIES_MAX, Attribution};
use crate::control::Command;
use crate::control::members::ClusterChange;
use crate::control::tests::fixtures::one_node_cluster_at;
use crate::level::FormatLevel;
use crate::release_file::{PendingRelease, ReleaseFile};
use ringfort_base::codec;

const INVITE: Invite = Invite {
    secret_hash: [0; 32],
    created_ms: 10,
    expires_ms: 100,
    replaces: None,
    used_by: None,
};

fn apply_audited(state: &mut State, command: Command, record: AuditRecord, at_ms: u64) {
    let attribution = Attribution::local("ops", at_ms);
    let command = command.with_audit(attribution, String::new(), record);
    state.apply(command).unwrap();
}

fn request_restart(state: &mut State, node_id: u64, at_ms: u64) -> bool {
    let record = AuditAction::RestartNode.on_node(NodeId(node_id));
    apply_audited(state, Command::AuditOnly, record, at_ms);
    state
        .sections
        .operations
        .is_restart_granted(NodeId(node_id))
}

/// Returns a state with an invite, a verified release and a granted restart.
fn state_with_operations(level: FormatLevel) -> State {
    let mut state = one_node_cluster_at(level);

    let issuer = IssuingAdmin::from_name(&state, Via::Local, "ops", 0).unwrap();
    let invite_command = Command::Cluster(ClusterChange::Invite {
        hash: INVITE.secret_hash,
        created_ms: INVITE.created_ms,
        expires_ms: INVITE.expires_ms,
        replaces: None,
    });
    apply_audited(&mut state, invite_command, issuer.audit_record(&INVITE), 1);

    let pending_release = PendingRelease {
        release: "9.0.0".to_owned(),
        file: ReleaseFile {
            size_bytes: 5,
            sha256: [7; 32],
        },
    };
    let verification_record = pending_release.audit_record(AuditAction::CheckRelease);
    apply_audited(&mut state, Command::AuditOnly, verification_record, 2);
    assert!(request_restart(&mut state, 1, 3));
    state
}

fn overflow_audit_logs(state: &mut State) {
    for _ in 0..AUDIT_ENTRIES_MAX + 64 {
        apply_audited(
            state,
            Command::AccessAuditOnly,
            AuditAction::Inspect.into(),
            4,
        );
    }
}

fn round_trip(state: &State) -> State {
    postcard::from_bytes(&postcard::to_vec(state).unwrap()).unwrap()
}

#[test]
fn operations_outlive_their_audit_entries_and_match_golden_bytes() {
    let mut state = state_with_operations(FormatLevel::FOUR);
    overflow_audit_logs(&mut state);

    let decoded = round_trip(&state);
    assert_eq!(
        IssuingAdmin::of_invite(&decoded, &INVITE).unwrap().name,
        "ops"
    );
    assert!(decoded.sections.operations.verified_release.is_some());

    // The operations are the last section of the stored state. A section begins with its tag and
    // its length.
    let section = postcard::to_vec(&*state.sections.operations).unwrap();
    let tagged_section = postcard::to_vec(&(33_u8, &section)).unwrap();
    assert!(postcard::to_vec(&state).unwrap().ends_with(&tagged_section));

    let issuers_hex = "0101036f707300013000";
    let release_hex = format!("010005392e302e3005{}02", "07".repeat(32));
    let restart_hex = "010103";
    assert_eq!(
        codec::hex(&section),
        format!("{issuers_hex}{release_hex}{restart_hex}")
    );
}

#[test]
fn below_level_four_decoding_derives_the_same_operations() {
    let mut state = state_with_operations(FormatLevel::OLDEST);
    assert_ne!(*state.sections.operations, AdminOperations::default());
    assert_eq!(round_trip(&state), state);

    overflow_audit_logs(&mut state);
    assert!(round_trip(&state) == state);
}

#[test]
fn a_refused_concurrent_restart_does_not_delay_the_next_restart() {
    let mut state = state_with_operations(FormatLevel::FOUR);
    assert!(!request_restart(&mut state, 2, MIN_RESTART_INTERVAL_MS));
    assert!(request_restart(&mut state, 3, MIN_RESTART_INTERVAL_MS + 3));
    assert!(request_restart(&mut state, 3, MIN_RESTART_INTERVAL_MS + 4));
}
