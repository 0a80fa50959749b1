//! The handlers for `/sign-in`, `/sign-out` and `/theme` in the rescue console. That console is
//! served when a node cannot start.

use askama::Template;
use axum::extract::{Request, State};
use axum::http::{Uri, header};

use crate::form::Form;
use crate::page::{HandlerResult, RequestContext};
use crate::rescue::RescueFrame;
use crate::{page, show, theme};
use ringfort_base::redact::Redacted;
use ringfort_diagnostics::rescue::Rescue;
use ringfort_http::cookie;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;

#[derive(Template)]
#[template(path = "rescue/sign_in.html")]
struct SignInPage {
    page: RescueFrame,
    user_name: String,
    /// The path to which the browser is redirected after the sign-in.
    return_path: String,
    /// Why the last sign-in failed, or empty before the first attempt.
    failure_reason: String,
}

pub async fn sign_in_form(
    State(rescue): State<Rescue>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let query = Query::parse(&uri, &["next"])?;
    let return_path = page::safe_redirect_path(query.text("next")?.unwrap_or("/")).to_owned();

    let page = RescueFrame::new(&rescue, &context, "", "Sign in");
    page::render(&SignInPage {
        page,
        user_name: String::new(),
        return_path,
        failure_reason: String::new(),
    })
}

pub async fn sign_in(
    State(rescue): State<Rescue>,
    context: RequestContext,
    request: Request,
) -> HandlerResult {
    let (parts, body) = request.into_parts();
    let form = Form::read_small(&parts.headers, body).await?;
    let user_name = form.text("name");
    let return_path = page::safe_redirect_path(form.text("next"));
    let password = Redacted::new(form.text("password").to_owned());

    match rescue
        .sign_in(user_name, password, context.caller.client_ip)
        .await
    {
        Ok(session) => {
            let mut response = page::see_other(return_path);
            let cookie = cookie::set_rescue_session(&session, context.is_https, rescue.cluster());
            response.headers_mut().insert(header::SET_COOKIE, cookie);
            Ok(response)
        }
        Err(error) => {
            let problem = Problem::from(error);
            let page = RescueFrame::new(&rescue, &context, "", "Sign in");
            let failure_reason = show::sentence(&problem.detail);
            page::render_with_problem(
                &problem,
                &SignInPage {
                    page,
                    user_name: user_name.to_owned(),
                    return_path: return_path.to_owned(),
                    failure_reason,
                },
            )
        }
    }
}

pub async fn sign_out(State(rescue): State<Rescue>, context: RequestContext) -> HandlerResult {
    rescue.sign_out(&context.caller);

    let mut response = page::see_other("/sign-in");
    response.headers_mut().insert(
        header::SET_COOKIE,
        cookie::clear_rescue_session(context.is_https, rescue.cluster()),
    );
    Ok(response)
}

pub async fn choose_theme(request: Request) -> HandlerResult {
    let (parts, body) = request.into_parts();
    theme::save_choice(&Form::read_small(&parts.headers, body).await?)
}
