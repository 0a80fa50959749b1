//! Keeps the page that answers a form, such as a new token's secret, until the browser has followed the redirect to it.
//! A reload then repeats nothing, and shows the form's own page.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use axum::http::{StatusCode, Uri};
use axum::response::{Html, IntoResponse, Response};
use parking_lot::Mutex;

use crate::form::Form;
use crate::page::{self, Answer};
use ringfort_base::id::NodeId;
use ringfort_base::{codec, rng, time};
use ringfort_http::problem::Problem;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// A browser follows a redirect at once, and a result may hold a secret.
const LIFETIME: Duration = Duration::from_secs(60);
const RESULTS_MAX: usize = 64;
/// A balancer may send the browser to another machine, which redirects it again. Browsers follow 20 redirects.
const REDIRECTS_MAX: u32 = 15;

/// Comes last in a URL, before `redirects`.
const PARAMETER: &str = "result=";

pub struct Results {
    me: NodeId,
    waiting: Mutex<VecDeque<Stored>>,
}

struct Stored {
    id: String,
    caller: Caller,
    html: String,
    at: Instant,
}

impl Results {
    pub fn new(me: NodeId) -> Self {
        Self { me, waiting: Mutex::default() }
    }

    /// Returns the redirect to the result, which stands in for the page at `page`.
    pub fn store(&self, caller: &Caller, page: &str, html: String) -> Answer {
        let random = rng::array::<16>().map_err(|source| NodeError::Io { doing: "keeping a result", source })?;
        let id = format!("{}-{}", self.me, codec::hex(&random));
        let redirect = page::see_other(&url(page, &id));

        let mut waiting = self.waiting.lock();
        waiting.retain(|stored| stored.at.elapsed() < LIFETIME);
        if waiting.len() == RESULTS_MAX {
            waiting.pop_front();
        }
        waiting.push_back(Stored { id, caller: caller.clone(), html, at: time::mono() });
        Ok(redirect)
    }

    /// The response to a URL that names a result. A result is shown once.
    pub fn take(&self, caller: &Caller, uri: &Uri) -> Option<Answer> {
        let target = uri.path_and_query()?.as_str();
        let (before, _) = target.rsplit_once(PARAMETER)?;
        let page = before.strip_suffix(['?', '&'])?;
        let parameters = Form::parse(target.get(before.len()..)?).ok()?;
        let id = parameters.text("result");

        if id.split('-').next() != Some(&self.me.to_string()) {
            return Some(redirect_again(page, id, parameters.text("redirects").parse().unwrap_or(0)));
        }

        let mut waiting = self.waiting.lock();
        waiting.retain(|stored| stored.at.elapsed() < LIFETIME);
        let is_own = |stored: &Stored| stored.id == id && stored.caller.name == caller.name;
        let stored = waiting.iter().position(is_own).and_then(|position| waiting.remove(position));
        Some(Ok(stored.map_or_else(|| page::see_other(page), |stored| Html(stored.html).into_response())))
    }
}

fn url(page: &str, id: &str) -> String {
    format!("{page}{}{PARAMETER}{id}", if page.contains('?') { '&' } else { '?' })
}

fn redirect_again(page: &str, id: &str, redirects: u32) -> Result<Response, page::Refused> {
    if redirects >= REDIRECTS_MAX {
        let detail = "the form was accepted by another machine, which has its result; open the console at one \
                      machine's address, or let the load balancer keep a browser on one machine";
        return Err(Problem::new(StatusCode::NOT_FOUND, "not_found", detail).into());
    }
    let id = crate::show::escaped(id);
    Ok(page::see_other(&format!("{}&redirects={}", url(page, &id), redirects + 1)))
}
