//! Tests of the operations that admins have started, and of their stored form.

use super::{AuditAction, Invite, IssuingAdmin, NodeId, Operations, RESTART_GAP_MS, State, Via};
use crate::access::audit::record::AuditRecord;
use crate::access::audit::{AUDIT_ENTRIES_MAX, Attribution};
use crate::control::Command;
use crate::control::members::ClusterChange;
use crate::control::tests::fixtures::one_node_cluster_at;
use crate::level::Level;
use crate::release_file::{PendingRelease, ReleaseFile};
use ringfort_base::codec;

const INVITE: Invite = Invite {
    hash: [0; 32],
    created_ms: 10,
    expires_ms: 100,
    replaces: None,
    used_by: None,
};

fn apply(state: &mut State, command: Command, record: AuditRecord, at_ms: u64) {
    let by = Attribution::local("ops", at_ms);
    let command = command.with_audit(by, String::new(), record);
    state.apply(command).unwrap();
}

fn request_restart(state: &mut State, node: u64, at_ms: u64) -> bool {
    let record = AuditAction::RestartNode.on_node(NodeId(node));
    apply(state, Command::AuditOnly, record, at_ms);
    state.sections.operations.is_restart_granted(NodeId(node))
}

/// Returns a state with an invite, a verified release and a granted restart.
fn state_with_operations(level: Level) -> State {
    let mut state = one_node_cluster_at(level);

    let issuer = IssuingAdmin::current(&state, Via::Local, "ops", 0).unwrap();
    let invite = Command::Cluster(ClusterChange::Invite {
        hash: INVITE.hash,
        created_ms: INVITE.created_ms,
        expires_ms: INVITE.expires_ms,
        replaces: None,
    });
    apply(&mut state, invite, issuer.audit_record(&INVITE), 1);

    let preview = PendingRelease {
        release: "9.0.0".to_owned(),
        file: ReleaseFile {
            bytes: 5,
            sha256: [7; 32],
        },
    };
    let check_record = preview.audit_record(AuditAction::CheckRelease);
    apply(&mut state, Command::AuditOnly, check_record, 2);
    assert!(request_restart(&mut state, 1, 3));
    state
}

fn overflow_audit_logs(state: &mut State) {
    for _ in 0..AUDIT_ENTRIES_MAX + 64 {
        apply(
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
fn operations_outlive_their_audit_entries_and_have_golden_bytes() {
    let mut state = state_with_operations(Level::FOUR);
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
    let tagged = postcard::to_vec(&(33_u8, &section)).unwrap();
    assert!(postcard::to_vec(&state).unwrap().ends_with(&tagged));

    let makers = "0101036f707300013000";
    let release = format!("010005392e302e3005{}02", "07".repeat(32));
    let restart = "010103";
    assert_eq!(codec::hex(&section), format!("{makers}{release}{restart}"));
}

#[test]
fn below_level_four_a_running_and_a_restarted_node_agree() {
    let mut state = state_with_operations(Level::OLDEST);
    assert_ne!(*state.sections.operations, Operations::default());
    assert_eq!(round_trip(&state), state);

    overflow_audit_logs(&mut state);
    assert!(round_trip(&state) == state);
}

#[test]
fn a_refused_concurrent_restart_does_not_delay_the_next_restart() {
    let mut state = state_with_operations(Level::FOUR);
    assert!(!request_restart(&mut state, 2, RESTART_GAP_MS));
    assert!(request_restart(&mut state, 3, RESTART_GAP_MS + 3));
    assert!(request_restart(&mut state, 3, RESTART_GAP_MS + 4));
}
