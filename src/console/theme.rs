//! `/theme`: stores the chosen theme (auto, light or dark) in a cookie. The server renders each
//! page in that theme, so the choice works without JavaScript.

use axum::http::{HeaderValue, header};

use crate::form::Form;
use crate::page;
use crate::page::{HandlerResult, THEME_COOKIE, Theme};
use ringfort_http::problem::Problem;

/// `POST /theme`.
pub async fn choose(form: Form) -> HandlerResult {
    save_choice(&form)
}

/// Stores the theme from `form` in the cookie, and redirects back to the page that contained the
/// form.
pub fn save_choice(form: &Form) -> HandlerResult {
    let theme = Theme::parse(form.text("theme")).ok_or_else(|| {
        Problem::unprocessable(
            "out_of_range",
            "theme: choose auto, light or dark; nothing was changed",
        )
    })?;

    let mut response = page::see_other(page::safe_redirect_path(form.text("next")));
    let cookie = format!(
        "{THEME_COOKIE}={}; Path=/; Max-Age=31536000; HttpOnly; SameSite=Lax",
        theme.name()
    );
    if let Ok(cookie) = HeaderValue::from_str(&cookie) {
        response.headers_mut().insert(header::SET_COOKIE, cookie);
    }
    Ok(response)
}
