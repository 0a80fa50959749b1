//! `/data/new`: a wizard that creates a bucket. It asks about the user's requirements. Before
//! creating the bucket, it shows the guarantees that the bucket will have.

use std::collections::BTreeSet;

use crate::form;
use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_http::problem::Problem;
use ringfort_proto::control::schemas;

use crate::data::promise;
use crate::data::promise::Guarantees;
use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page};
use ringfort_node::Node;
use ringfort_proto::kv::bucket::{Class, Definition, Kind, PartitionBy};
use ringfort_proto::kv::key;
use ringfort_runtime::control::buckets::BucketOptions;

/// The user's answers to the wizard's questions about the new bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Answers {
    bucket_name: String,
    loss_tolerance: LossTolerance,
    /// Whether a read may be stale.
    allows_stale_reads: bool,
    /// The kind of bucket. It determines how concurrent writes of one key are resolved.
    kind: Kind,
    /// The strongly consistent fields of a map bucket, separated by commas.
    strong_field_list: String,
    /// The time to live, or empty if values never expire.
    ttl: String,
    partition_by: PartitionBy,
}

/// Whether acknowledged writes may be lost when machines fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LossTolerance {
    Acceptable,
    NotWithOneFailure,
    NotWithTwoFailures,
}

/// The bucket that the wizard derives from the answers.
struct BucketProposal {
    definition: Definition,
    guarantees: Guarantees,
    /// The CLI command that creates the same bucket.
    command: String,
}

#[derive(Template)]
#[template(path = "data/wizard.html")]
struct WizardPage {
    page: Page,
    answers: Answers,
    proposal: Option<BucketProposal>,
}

impl Answers {
    fn of(form: &Form) -> Self {
        Self {
            bucket_name: form.text("name").trim().to_owned(),
            loss_tolerance: match form.text("loss") {
                "yes" => LossTolerance::Acceptable,
                "never" => LossTolerance::NotWithTwoFailures,
                _ => LossTolerance::NotWithOneFailure,
            },
            allows_stale_reads: form.text("stale") == "yes",
            kind: match form.text("writers") {
                "" | "nobody" => Kind::Lww,
                "strong" => Kind::Strong,
                "register" => Kind::Register,
                "map" => Kind::Map,
                "file" => Kind::File,
                "queue" => Kind::Queue,
                _ => Kind::Siblings,
            },
            strong_field_list: form.text("strong").trim().to_owned(),
            ttl: form.text("ttl").trim().to_owned(),
            partition_by: if form.text("partition_by") == "prefix" {
                PartitionBy::Prefix
            } else {
                PartitionBy::Key
            },
        }
    }

    fn strong_fields(&self) -> BTreeSet<String> {
        self.strong_field_list
            .split([',', ' '])
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// Derives the bucket's definition. The loss tolerance determines the replica count `n` and the
    /// write quorum `w`. The read quorum `r` depends on whether reads may be stale. A strongly
    /// consistent kind always uses majority quorums.
    fn definition(&self, ttl_ms: Option<u64>) -> Definition {
        let (n, w) = match self.loss_tolerance {
            LossTolerance::Acceptable => (3, 1),
            LossTolerance::NotWithOneFailure => (3, 2),
            LossTolerance::NotWithTwoFailures => (5, 3),
        };

        let kind = self.kind;
        let majority = n / 2 + 1;
        let (r, w) = if kind.is_strong() {
            (majority, majority)
        } else if self.allows_stale_reads {
            (1, w)
        } else {
            (n - w + 1, w)
        };
        Definition {
            kind,
            n,
            r,
            w,
            ttl_ms,
            class: Class::Normal,
        }
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = uri.query().unwrap_or_default();
    let answers = Answers::of(&Form::parse(query)?);

    // When the wizard is first opened, there are no answers to validate.
    let proposal = if query.is_empty() {
        None
    } else {
        Some(validate(&node, &answers)?)
    };

    let page = Page::new(&node, &context, Section::Data, "New bucket");
    page::render(&WizardPage {
        page,
        answers,
        proposal,
    })
}

pub async fn create(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let context = context.with_conflict_check(&node).await;
    let answers = Answers::of(&form);
    let Definition {
        kind,
        n,
        r,
        w,
        ttl_ms,
        ..
    } = validate(&node, &answers)?.definition;

    let options = BucketOptions {
        kind: Some(kind),
        n: Some(n),
        r: Some(r),
        w: Some(w),
        ttl_ms: Some(ttl_ms),
        class: None,
        strong_fields: Some(answers.strong_fields()),
        partition_by: Some(answers.partition_by),
    };
    node.control
        .put_bucket(&context.caller, &answers.bucket_name, options)
        .await?;
    Ok(page::redirect_with_success(
        &data::bucket_url(&answers.bucket_name),
        "made",
    ))
}

/// Validates the answers, and returns the bucket derived from them.
fn validate(node: &Node, answers: &Answers) -> Result<BucketProposal, Problem> {
    key::check_bucket_name(&answers.bucket_name)
        .map_err(|error| form::field_error("name", error))?;
    if node.control.local_bucket(&answers.bucket_name).is_ok() {
        return Err(form::name_taken_error("bucket", &answers.bucket_name));
    }

    let ttl_ms = data::parse_ttl_ms(&answers.ttl)?;
    if ttl_ms.is_some() && answers.kind == Kind::Queue {
        return Err(form::field_error(
            "ttl",
            "each job has its own time to live; leave this empty",
        ));
    }
    if ttl_ms.is_some() && answers.kind.is_strong() {
        return Err(form::field_error(
            "ttl",
            "a strong bucket or a register cannot delete values by time; leave this empty",
        ));
    }

    if let Some(reason) =
        schemas::strong_fields_error(&answers.definition(ttl_ms), &answers.strong_fields())
    {
        return Err(form::field_error("strong", reason));
    }
    if let Some(reason) = answers.partition_by.unsupported_reason(answers.kind) {
        return Err(form::field_error("partition_by", reason));
    }
    Ok(propose(answers, ttl_ms))
}

fn propose(answers: &Answers, ttl_ms: Option<u64>) -> BucketProposal {
    let definition = answers.definition(ttl_ms);
    let kind = definition.kind.name();
    let Definition { n, r, w, .. } = definition;
    let ttl_option = if answers.ttl.is_empty() {
        String::new()
    } else {
        format!(" --ttl {}", answers.ttl)
    };
    let name = &answers.bucket_name;
    let quorum_options = if definition.kind.is_strong() {
        String::new()
    } else {
        format!(" --r {r} --w {w}")
    };
    let field_options: String = answers
        .strong_fields()
        .iter()
        .flat_map(|field| [" --field ", field, "=strong"])
        .collect();
    let partition_option = if answers.partition_by.is_key() {
        ""
    } else {
        " --partition-by prefix"
    };

    let command = format!(
        "ringfort bucket create {name} --kind {kind} --n {n}{quorum_options}{ttl_option}{field_options}{partition_option}"
    );
    BucketProposal {
        guarantees: promise::describe_guarantees(&definition),
        definition,
        command,
    }
}

#[cfg(test)]
mod tests {
    use super::Answers;
    use crate::form::Form;
    use ringfort_proto::kv::bucket::Kind;

    #[test]
    fn every_definition_is_valid_and_has_weak_quorums_only_if_stale_reads_are_allowed() {
        for loss in ["yes", "no", "never"] {
            for stale in ["yes", "no"] {
                for writers in ["nobody", "others", "strong", "register", "file", "queue"] {
                    let form = Form::parse(&format!(
                        "name=a&loss={loss}&stale={stale}&writers={writers}"
                    ))
                    .unwrap();
                    let definition = Answers::of(&form).definition(None);
                    assert_eq!(definition.check(), Ok(()), "{loss} {stale}");
                    assert_eq!(
                        definition.has_weak_quorums(),
                        stale == "yes" && !definition.kind.is_strong(),
                        "{loss} {stale}"
                    );
                    assert_eq!(definition.kind == Kind::Lww, writers == "nobody");
                }
            }
        }
    }
}
