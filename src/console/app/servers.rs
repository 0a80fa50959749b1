//! The forms for the servers that the app calls. A path may hold a secret, so neither it nor the
//! secret is shown, and an empty field keeps its value.

use crate::form::Form;
use ringfort_apps::servers::Address;
use ringfort_node::Node;
use ringfort_proto::app::Server;
use ringfort_proto::control::editable::Editable;
use ringfort_proto::secret::Secret;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// The values with which a server's form opens.
#[derive(Default)]
pub struct ServerForm {
    /// Empty if the URL has a path.
    pub url: String,
    pub has_path: bool,
    /// See `State::secrets_tag`.
    pub secrets_tag: String,
    pub header: String,
}

impl ServerForm {
    pub fn of(node: &Node, name: &str) -> Self {
        let mut form = Self::default();
        if let Some(server) = stored(node, name) {
            form.has_path = server.url.trim_end_matches('/') != server.origin();
            form.secrets_tag = node.control.state().secrets_tag(Editable::Server, name);
            if !form.has_path {
                form.url = server.url;
            }
            form.header = server.header;
        }
        form
    }
}

fn stored(node: &Node, name: &str) -> Option<Server> {
    node.control.state().sections.app.servers.get(name).cloned()
}

/// Saves the form, and returns whether anything has changed.
pub async fn save(node: &Node, caller: &Caller, form: &Form) -> Result<bool, NodeError> {
    node.control.catch_up_if_possible().await;
    let old = stored(node, form.text("name"));
    let typed = |name| Some(form.text(name).trim().to_owned()).filter(|text| !text.is_empty());

    let url = typed("url")
        .or_else(|| old.as_ref().map(|it| it.url.clone()))
        .unwrap_or_default();
    let header = typed("header").or_else(|| old.as_ref().map(|it| it.header.clone()));
    let secret = typed("secret").or_else(|| typed("no_secret").map(|_| String::new()));

    let has_same_header = header
        .as_ref()
        .zip(old.as_ref())
        .is_some_and(|(it, old)| it.eq_ignore_ascii_case(&old.header));
    if let Some(old) = old
        && secret.is_none()
    {
        if url == old.url && has_same_header {
            return Ok(false);
        }
        if old.secret.is_some() {
            let reason =
                "the stored secret is never sent to another URL or header, so enter it again"
                    .to_owned();
            return Err(NodeError::OutOfRange {
                field: "secret",
                reason,
            });
        }
    }

    // The API takes a header only together with a secret. It still refuses a newly typed one, whose
    // secret is missing.
    let header = header.filter(|header| {
        secret.is_some() || !(has_same_header || header.eq_ignore_ascii_case("authorization"))
    });
    let address = Address {
        url,
        header,
        secret: secret.map(Secret::new),
    };
    node.app_servers
        .set(caller, form.text("name"), Some(address))
        .await
        .map(|()| true)
}

/// Calls a server. Returns the style and the text of the result.
pub async fn test(
    node: &Node,
    caller: &Caller,
    name: &str,
) -> Result<(&'static str, String), NodeError> {
    let status = node.app.test_server(caller, name).await?;
    let (kind, meaning) = match status {
        ..300 => ("ok", "It accepts the call."),
        401 | 403 => ("bad", "It refuses the secret, or does not allow this path."),
        _ => (
            "warn",
            "It is reachable; the paths that the app uses may respond differently.",
        ),
    };
    Ok((
        kind,
        format!("Server {name} responded to HEAD on its URL with {status}. {meaning}"),
    ))
}
