//! Tests the conversion of release 0.4.0's free-text audit log entries to structured records.

use super::event_facts;
use crate::access::audit::migrate;
use crate::access::audit::record::AuditAction as Action;
use crate::resource::ResourceKind::{Bucket, Document, Token};
use ringfort_base::id::NodeId;

#[test]
fn legacy_audit_text_is_parsed_into_action_and_subject() {
    for (text, expected_record) in [
        (
            "removes token 7, `d`",
            Action::Remove.on_resource(Token, "d"),
        ),
        (
            "changes bucket `b`: ttl from none to 1h",
            Action::ChangeTtl.on_resource(Bucket, "b"),
        ),
        (
            "changes bucket `b`: ttl from 1h to none",
            Action::Change.on_resource(Bucket, "b"),
        ),
        (
            "sets the 3 columns of bucket `b` for CSV",
            Action::Internal.on_resource(Bucket, "b"),
        ),
        (
            "sets document `d` from 2027-01-01T00:00:00Z: 2 bytes",
            Action::Create.on_resource(Document, "d"),
        ),
        (
            "replaces node 12 by node 4",
            Action::ReplaceNode.on_node(NodeId(12)),
        ),
        (
            "runs `ca switch` for the new certificate authority 00ab",
            Action::ChangeCertificate.into(),
        ),
        ("downloads diagnostics bundle 1", Action::ShareBundle.into()),
    ] {
        assert_eq!(migrate::record_from_text(text), expected_record, "{text}");
        assert_eq!(
            event_facts("ordered", &format!("admin: {text}")),
            expected_record.into()
        );
    }
}
