//! `/settings/certificates`: the authority of the cluster, and the certificate of this machine with its upload.

use askama::Template;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};

use crate::form::{self, Form};
use crate::page::{Answer, Page, Section, Visit};
use crate::upload::Upload;
use crate::{page, show};
use ringfort_admin::access::trust::AuthorityStatus;
use ringfort_base::limits::{IMPORT_STALL_TIMEOUT, PEM_BYTES_MAX};
use ringfort_base::time::{self, WallTime};
use ringfort_http::body;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::trust::Step;
use ringfort_runtime::certificate::CertificateView;

pub const PATH: &str = "/settings/certificates";
pub const REMOVE: &str = "/settings/certificates/remove";
pub const REPLACE: &str = "/settings/certificates/authority";
const DONE: [(&str, &str); 2] = [
    ("uploaded", "New connections to this machine get your certificate."),
    ("removed", "New connections to this machine get the certificate that the cluster issues."),
];

#[derive(Template)]
#[template(path = "settings/certificates.html")]
struct Certificates {
    page: Page,
    authority: AuthorityStatus,
    certificate: Option<Shown>,
    done: &'static str,
    wrong: String,
}

struct Shown {
    view: CertificateView,
    from: String,
    until: String,
    warning: Option<String>,
}

fn draw(node: &Node, visit: &Visit, done: &'static str, problem: Option<&Problem>) -> Answer {
    let page = Page::new(node, visit, Section::Settings, "Certificates");
    let shown = |view: CertificateView| Shown {
        from: time::rfc3339(view.not_before_ms),
        until: time::rfc3339(view.not_after_ms),
        warning: view.warning(WallTime::now().as_millis()),
        view,
    };
    let certificate = node.configuration.now().certificate.clone().map(shown);
    let wrong = problem.map(|it| show::sentence(&it.detail));
    page::render_or_refuse(
        problem,
        &Certificates { page, authority: node.trust.status(), certificate, done, wrong: wrong.unwrap_or_default() },
    )
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    std::future::ready(draw(&node, &visit, page::done(&uri, &DONE)?, None)).await
}

pub async fn upload(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let put = async {
        let mut upload = Upload::begin(&headers, body::stream(body, IMPORT_STALL_TIMEOUT))?;
        let fields = upload.fields().await?;
        let mut pieces = upload.file();
        let mut certificate = Vec::new();
        // A longer file is refused, so the rest need not be read.
        while certificate.len() <= PEM_BYTES_MAX
            && let Some(piece) = pieces.recv().await
        {
            certificate.extend(
                piece.map_err(|error| Problem::bad_request("body_broken", format!("{error}; nothing was changed")))?,
            );
        }
        Ok(node.uploads.put(&visit.caller, &certificate, fields.text("key").as_bytes()).await?)
    };
    match put.await {
        Ok(_) => Ok(page::see_other(&format!("{PATH}?done=uploaded"))),
        Err(problem) => draw(&node, &visit, "", Some(&problem)),
    }
}

pub async fn remove(State(node): State<Node>, visit: Visit) -> Answer {
    node.uploads.remove(&visit.caller).await?;
    Ok(page::see_other(&format!("{PATH}?done=removed")))
}

pub async fn replace(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let form = Form::read(&node, &headers, body, form::SMALL_BYTES_MAX).await?;
    let ordered = match Step::parse(form.text("step")) {
        None => Err(Problem::unprocessable("out_of_range", "there is no such step; nothing was changed")),
        Some(Step::Switch) if form.text("ready").is_empty() => Err(Problem::unprocessable(
            "out_of_range",
            "confirm that the devices have both certificates; nothing was changed",
        )),
        Some(step) => Box::pin(node.trust.order(&visit.caller, step)).await.map_err(Problem::from),
    };
    ordered
        .map(|_| page::see_other(&format!("{PATH}#replace")))
        .or_else(|problem| draw(&node, &visit, "", Some(&problem)))
}
