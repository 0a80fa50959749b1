//! The forms that configure the external servers called by the app. A server's secret is never
//! shown. A URL with a path is not shown either, because the path may contain a secret. An empty
//! field leaves the stored value unchanged.

use crate::form::Form;
use ringfort_apps::servers::Address;
use ringfort_node::Node;
use ringfort_proto::app::Server;
use ringfort_proto::control::editable::Editable;
use ringfort_proto::secret::Secret;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// The initial values of a server's form.
#[derive(Default)]
pub struct ServerForm {
    /// Empty if the URL has a path, because a path may contain a secret.
    pub url: String,
    pub has_path: bool,
    /// An opaque tag that changes whenever the server's secrets change. A save uses it to detect a
    /// concurrent change.
    pub secrets_tag: String,
    /// The name of the HTTP header in which the secret is sent.
    pub header: String,
}

impl ServerForm {
    pub fn from_stored(node: &Node, server_name: &str) -> Self {
        let mut form = Self::default();
        if let Some(server) = stored_server(node, server_name) {
            form.has_path = server.url.trim_end_matches('/') != server.origin();
            form.secrets_tag = node
                .control
                .state()
                .secrets_tag(Editable::Server, server_name);
            if !form.has_path {
                form.url = server.url;
            }
            form.header = server.header;
        }
        form
    }
}

fn stored_server(node: &Node, server_name: &str) -> Option<Server> {
    node.control
        .state()
        .sections
        .app
        .servers
        .get(server_name)
        .cloned()
}

/// Saves the form, and returns whether anything has changed.
pub async fn save(node: &Node, caller: &Caller, form: &Form) -> Result<bool, NodeError> {
    node.control.catch_up_if_possible().await;
    let old_server = stored_server(node, form.text("name"));
    let non_empty_field =
        |field_name| Some(form.text(field_name).trim().to_owned()).filter(|text| !text.is_empty());

    let url = non_empty_field("url")
        .or_else(|| old_server.as_ref().map(|server| server.url.clone()))
        .unwrap_or_default();
    let header = non_empty_field("header")
        .or_else(|| old_server.as_ref().map(|server| server.header.clone()));
    let secret =
        non_empty_field("secret").or_else(|| non_empty_field("no_secret").map(|_| String::new()));

    let has_same_header = header
        .as_ref()
        .zip(old_server.as_ref())
        .is_some_and(|(header, old_server)| header.eq_ignore_ascii_case(&old_server.header));
    if let Some(old_server) = old_server
        && secret.is_none()
    {
        if url == old_server.url && has_same_header {
            return Ok(false);
        }
        if old_server.secret.is_some() {
            let reason =
                "the stored secret is never sent to another URL or header, so enter it again"
                    .to_owned();
            return Err(NodeError::OutOfRange {
                field: "secret",
                reason,
            });
        }
    }

    // The API accepts a header name only together with a secret. Without a secret, omit a name that
    // is unchanged or is the default. Pass on any other name, so that the API reports the missing
    // secret.
    let header = header.filter(|header| {
        secret.is_some() || !(has_same_header || header.eq_ignore_ascii_case("authorization"))
    });
    let address = Address {
        url,
        header,
        secret: secret.map(Secret::new),
    };
    node.external_servers
        .set_address(caller, form.text("name"), Some(address))
        .await
        .map(|()| true)
}

/// Sends a test request to a server. Returns the CSS class and the text of the result.
pub async fn send_test_request(
    node: &Node,
    caller: &Caller,
    server_name: &str,
) -> Result<(&'static str, String), NodeError> {
    let http_status = node.app.test_server(caller, server_name).await?;
    let (css_class, meaning) = match http_status {
        ..300 => ("ok", "It accepts the call."),
        401 | 403 => ("bad", "It refuses the secret, or does not allow this path."),
        _ => (
            "warn",
            "It is reachable; the paths that the app uses may respond differently.",
        ),
    };
    Ok((
        css_class,
        format!("Server {server_name} responded to HEAD on its URL with {http_status}. {meaning}"),
    ))
}
