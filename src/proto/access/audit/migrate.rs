//! Derives typed records from the text of old audit entries. An entry has no record of its own if
//! it was written while the cluster's data format version was below 3.
//!
//! The phrases in this file must match the stored texts. Never update them when the wording of new
//! entries changes.

use crate::access::audit::record::{AuditAction as Action, AuditRecord, Detail};
use crate::release_file::{PendingRelease, ReleaseFile};
use crate::resource::{Resource, ResourceKind};
use ringfort_base::codec;
use ringfort_base::id::NodeId;

const CHECK_RELEASE_PREFIX: &str = "checks release ";
const CANCEL_RELEASE_PREFIX: &str = "cancels the update to release ";
const BEGIN_UPDATE_PREFIX: &str = "begins the update to release ";
const RESTART_NODE_PREFIX: &str = "asks node ";
const INVITE_NODE_PREFIX: &str = "makes an invite for one node";

/// Maps the start of an entry's text to its action. The first matching prefix wins.
const ACTIONS_BY_PREFIX: &[(&str, Action)] = &[
    ("changes their own", Action::Grant),
    ("sets user", Action::Grant),
    ("sets what user", Action::Grant),
    ("sets alarms", Action::Internal),
    ("signs ", Action::Session),
    ("sends devices away from node", Action::DrainNode),
    ("sends devices to node", Action::UndrainNode),
    ("lets node `", Action::AdmitNode),
    ("lets node ", Action::LeaveNode),
    ("removes node", Action::RemoveNode),
    ("replaces node", Action::ReplaceNode),
    ("changes node", Action::ChangeNode),
    (RESTART_NODE_PREFIX, Action::RestartNode),
    (INVITE_NODE_PREFIX, Action::InviteNode),
    ("pauses handoff", Action::PauseHandoff),
    ("lets handoff go on", Action::ResumeHandoff),
    ("stages a plan", Action::StagePlan),
    ("drops the staged plan", Action::ClearPlan),
    ("commits plan", Action::CommitPlan),
    ("recovers ", Action::Recover),
    ("accepts the loss", Action::Recover),
    (CHECK_RELEASE_PREFIX, Action::CheckRelease),
    (CANCEL_RELEASE_PREFIX, Action::CancelRelease),
    (BEGIN_UPDATE_PREFIX, Action::BeginUpdate),
    ("pauses the update", Action::ControlUpdate),
    ("lets the update", Action::ControlUpdate),
    ("rolls the update", Action::ControlUpdate),
    ("finishes the update", Action::ControlUpdate),
    ("raises the format level", Action::RaiseLevel),
    ("runs `ca ", Action::ChangeCertificate),
    ("uploads a certificate", Action::ChangeCertificate),
    ("takes the uploaded certificate", Action::ChangeCertificate),
    ("reads diagnostics bundle", Action::ReadBundleFile),
    ("deploys ", Action::Deploy),
    ("rolls the app", Action::Deploy),
    ("restores a backup", Action::Restore),
    ("changes the columns", Action::ChangeColumns),
    ("changes a value", Action::EditValue),
    ("changes user", Action::ChangeRights),
    ("changes fleet", Action::ChangeRights),
    ("changes ", Action::Change),
    ("sets document", Action::WriteData),
    ("sets the ", Action::Change),
    ("sets ", Action::Create),
    ("defines ", Action::Create),
    ("links site", Action::Create),
    ("removes ", Action::Remove),
    ("pauses ", Action::Pause),
    ("resumes ", Action::Resume),
    ("blocks ", Action::Block),
    ("unblocks ", Action::Unblock),
    ("deletes ", Action::DeleteData),
    ("drops ", Action::DeleteData),
    ("discards ", Action::DeleteData),
    ("approves ", Action::WriteData),
    ("cancels ", Action::WriteData),
    ("ends all fences", Action::WriteData),
    ("frees an id", Action::WriteData),
    ("imports ", Action::WriteData),
    ("parks ", Action::WriteData),
    ("puts a job", Action::WriteData),
    ("resends ", Action::WriteData),
    ("restores a ", Action::WriteData),
    ("retries ", Action::WriteData),
    ("uploads ", Action::WriteData),
];

pub fn record_from_text(text: &str) -> AuditRecord {
    let detail = release_detail(text)
        .or_else(|| invite_detail(text))
        .or_else(|| key_detail(text));
    AuditRecord {
        action: action_from_text(text),
        resources: resources_in_text(text),
        node: number_after(text, "node ").map(NodeId),
        detail,
    }
}

fn action_from_text(text: &str) -> Action {
    let sets_ttl = || {
        text.split_once("ttl from ")
            .is_some_and(|(_, rest)| !rest.contains(" to none"))
    };
    let is_about_bundle = || {
        text.split_once(' ')
            .is_some_and(|(_verb, rest)| rest.starts_with("diagnostics bundle "))
    };
    let matched_action = ACTIONS_BY_PREFIX
        .iter()
        .find(|(prefix, _)| text.starts_with(prefix))
        .map(|(_, action)| *action);

    match matched_action {
        Some(Action::Change) if text.ends_with(" for CSV") => Action::Internal,
        Some(Action::Change) if text.starts_with("changes bucket") && sets_ttl() => {
            Action::ChangeTtl
        }
        Some(Action::WriteData)
            if text.starts_with("sets document") && text.contains("` from ") =>
        {
            Action::Create
        }
        Some(action) => action,
        None if is_about_bundle() => Action::ShareBundle,
        None => Action::Internal,
    }
}

fn release_detail(text: &str) -> Option<Detail> {
    let (release, file_text) = text.strip_prefix(CHECK_RELEASE_PREFIX)?.split_once(": ")?;
    let (size_text, sha256_hex) = file_text.split_once(" bytes, SHA-256 ")?;
    let file = ReleaseFile {
        size_bytes: size_text.parse().ok()?,
        sha256: codec::from_hex(sha256_hex)?,
    };
    Some(Detail::Release(Box::new(PendingRelease {
        release: release.to_owned(),
        file,
    })))
}

fn invite_detail(text: &str) -> Option<Detail> {
    let (reference, fingerprint) = text
        .strip_prefix(INVITE_NODE_PREFIX)?
        .split_once(" (ref ")?
        .1
        .strip_suffix(')')?
        .split_once('-')?;
    Some(Detail::Invite {
        reference: reference.to_owned(),
        fingerprint: fingerprint.to_owned(),
    })
}

fn key_detail(text: &str) -> Option<Detail> {
    let key_hash_hex = text.split_once(" by hand (key ")?.1.strip_suffix(')')?;
    u64::from_str_radix(key_hash_hex, 16)
        .ok()
        .map(Detail::KeyHash)
}

/// Returns the resources that `text` names by kind and quoted name, as in "bucket `meters`". Also
/// detects mentions of the app and of the second site (a linked cluster).
pub(crate) fn resources_in_text(text: &str) -> Vec<Resource> {
    let unquoted_parts = text.split('`').step_by(2);
    let quoted_parts = text.split('`').skip(1).step_by(2);
    let named_resources = unquoted_parts
        .zip(quoted_parts)
        .filter_map(|(preceding_text, name)| {
            // Skip a token's id between the kind and the name, as in "token 7, `d`".
            let is_id_with_comma = |word: &str| {
                word.strip_suffix(',')
                    .is_some_and(|digits| digits.parse::<u64>().is_ok())
            };
            let kind_word = preceding_text
                .strip_suffix(' ')?
                .rsplit([' ', '('])
                .find(|word| !is_id_with_comma(word))?;
            Some(ResourceKind::parse(&kind_word.to_ascii_lowercase())?.named(name))
        });

    // Matches both "The app" and "the app".
    let app = text.contains("he app").then_some(Resource::APP);
    let site = text.contains("second site").then_some(Resource::SITE);
    named_resources.chain(app).chain(site).collect()
}

pub(crate) fn number_after(text: &str, phrase: &str) -> Option<u64> {
    text.split_once(phrase)?
        .1
        .split(|c: char| !c.is_ascii_digit())
        .next()?
        .parse()
        .ok()
}
