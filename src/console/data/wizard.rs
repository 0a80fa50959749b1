//! `/data/new`: makes a bucket by asking in plain words what its data needs, and says which
//! compromise that is before anything is made.

use std::collections::BTreeSet;

use crate::form;
use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_http::problem::Problem;
use ringfort_proto::control::schemas;

use crate::data::promise;
use crate::data::promise::Promise;
use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page};
use ringfort_node::Node;
use ringfort_proto::kv::bucket::{Class, Definition, Kind, PartitionBy};
use ringfort_proto::kv::key;
use ringfort_runtime::control::buckets::BucketOptions;

/// What was answered, as typed.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Answers {
    name: String,
    /// May it be lost? `yes`, `no`, `never`.
    loss: String,
    /// May a read be stale? `yes`, `no`.
    stale: String,
    /// Who else writes the same key? `nobody`, `others`, or the kind `map`, `strong`, `register`,
    /// `file` or `queue`.
    writers: String,
    /// The strong fields of a map, with commas.
    strong: String,
    /// After how long it is gone; empty for never.
    ttl: String,
    partition_by: PartitionBy,
}

/// What comes of the answers.
struct Outcome {
    definition: Definition,
    promise: Promise,
    /// The same as a command.
    command: String,
}

#[derive(Template)]
#[template(path = "data/wizard.html")]
struct Wizard {
    page: Page,
    answers: Answers,
    outcome: Option<Outcome>,
}

impl Answers {
    fn of(form: &Form) -> Self {
        let or = |name: &str, default: &str| match form.text(name) {
            "" => default.to_owned(),
            given => given.to_owned(),
        };
        Self {
            name: form.text("name").trim().to_owned(),
            loss: or("loss", "no"),
            stale: or("stale", "no"),
            writers: or("writers", "nobody"),
            strong: form.text("strong").trim().to_owned(),
            ttl: form.text("ttl").trim().to_owned(),
            partition_by: if form.text("partition_by") == "prefix" {
                PartitionBy::Prefix
            } else {
                PartitionBy::Key
            },
        }
    }

    fn kind(&self) -> Kind {
        match self.writers.as_str() {
            "nobody" => Kind::Lww,
            "strong" => Kind::Strong,
            "register" => Kind::Register,
            "map" => Kind::Map,
            "file" => Kind::File,
            "queue" => Kind::Queue,
            _ => Kind::Siblings,
        }
    }

    fn strong_fields(&self) -> BTreeSet<String> {
        self.strong
            .split([',', ' '])
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// The compromise. N and W by what may be lost, R by whether a read may miss an ack, the kind
    /// by who else writes.
    fn definition(&self, ttl_ms: Option<u64>) -> Definition {
        let (n, w) = match self.loss.as_str() {
            "yes" => (3, 1),
            "never" => (5, 3),
            _ => (3, 2),
        };
        let kind = self.kind();
        let majority = n / 2 + 1;
        let (r, w) = match self.stale.as_str() {
            _ if kind.is_strong() => (majority, majority),
            "yes" => (1, w),
            _ => (n - w + 1, w),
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

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let asked = uri.query().unwrap_or_default();
    let answers = Answers::of(&Form::parse(asked)?);
    // The first visit has nothing to answer yet.
    let outcome = (!asked.is_empty())
        .then(|| judge(&node, &answers))
        .transpose()?;
    let page = Page::new(&node, &visit, Section::Data, "New bucket");
    std::future::ready(page::render(&Wizard {
        page,
        answers,
        outcome,
    }))
    .await
}

pub async fn make(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let visit = visit.for_creation(&node).await;
    let answers = Answers::of(&form);
    let Definition {
        kind,
        n,
        r,
        w,
        ttl_ms,
        ..
    } = judge(&node, &answers)?.definition;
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
        .put_bucket(&visit.caller, &answers.name, options)
        .await?;
    Ok(page::see_other(&format!(
        "{}?done=made",
        data::bucket_url(&answers.name)
    )))
}

/// What comes of the answers.
fn judge(node: &Node, answers: &Answers) -> Result<Outcome, Problem> {
    key::check_bucket_name(&answers.name).map_err(|error| form::invalid("name", error))?;
    if node.control.local_bucket(&answers.name).is_ok() {
        return Err(form::name_is_taken("bucket", &answers.name));
    }

    let ttl_ms = data::ttl_ms(&answers.ttl)?;
    if ttl_ms.is_some() && answers.kind() == Kind::Queue {
        return Err(form::invalid(
            "ttl",
            "each job has its own time to live; leave this empty",
        ));
    }
    if ttl_ms.is_some() && answers.kind().is_strong() {
        return Err(form::invalid(
            "ttl",
            "a strong bucket or a register cannot delete values by time; leave this empty",
        ));
    }

    if let Some(why) =
        schemas::why_not_strong(&answers.definition(ttl_ms), &answers.strong_fields())
    {
        return Err(form::invalid("strong", why));
    }
    if let Some(why) = answers.partition_by.why_not(answers.kind()) {
        return Err(form::invalid("partition_by", why));
    }
    Ok(outcome(answers, ttl_ms))
}

fn outcome(answers: &Answers, ttl_ms: Option<u64>) -> Outcome {
    let definition = answers.definition(ttl_ms);
    let kind = definition.kind.name();
    let Definition { n, r, w, .. } = definition;
    let ttl = if answers.ttl.is_empty() {
        String::new()
    } else {
        format!(" --ttl {}", answers.ttl)
    };
    let name = &answers.name;
    let quorums = if definition.kind.is_strong() {
        String::new()
    } else {
        format!(" --r {r} --w {w}")
    };
    let fields: String = answers
        .strong_fields()
        .iter()
        .flat_map(|field| [" --field ", field, "=strong"])
        .collect();
    let by = if answers.partition_by.is_key() {
        ""
    } else {
        " --partition-by prefix"
    };
    let command =
        format!("ringfort bucket create {name} --kind {kind} --n {n}{quorums}{ttl}{fields}{by}");
    Outcome {
        promise: promise::of(&definition),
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
    fn every_combination_of_answers_is_a_valid_bucket_and_weak_only_where_stale_is_fine() {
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
                        definition.is_weak(),
                        stale == "yes" && !definition.kind.is_strong(),
                        "{loss} {stale}"
                    );
                    assert_eq!(definition.kind == Kind::Lww, writers == "nobody");
                }
            }
        }
    }
}
