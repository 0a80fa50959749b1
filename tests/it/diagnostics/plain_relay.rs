//! Mail without TLS, by `smtp+plain://`. The relay announces STARTTLS and then refuses it, as one
//! with a lost certificate does.

use serde_json::{Value, json};

use crate::support::Node;
use crate::support::api::ask;
use crate::support::mail::{PASSWORD, Site};
use crate::support::settings::set;

async fn send_test_mail(node: &Node) -> Result<(), String> {
    let result = ask(&node.owner(), "POST", "settings/mail/test", Value::Null)
        .await
        .json();
    if result["ok"] == true {
        Ok(())
    } else {
        Err(result.to_string())
    }
}

#[tokio::test]
async fn mail_goes_without_tls_only_by_the_explicit_scheme_and_never_with_a_login() {
    let site = Site::start(&["plain"]).await;
    let node = site.node(&[]).await;
    let port = site.ports[0];
    set(&node, "mail_to", "operator@site.example").await;
    // Without an authority, `smtp://` would not try TLS on loopback either.
    set(
        &node,
        "mail_ca",
        std::fs::read_to_string(site.path("cert.pem")).unwrap(),
    )
    .await;

    set(&node, "mail_server", format!("smtp://127.0.0.1:{port}")).await;
    let refusal = send_test_mail(&node).await.unwrap_err();
    assert!(
        refusal.contains(&format!("smtp+plain://HOST:{port}")),
        "{refusal}"
    );
    assert_eq!(site.events("mail").len(), 0);

    set(
        &node,
        "mail_server",
        format!("smtp+plain://127.0.0.1:{port}"),
    )
    .await;
    send_test_mail(&node).await.unwrap();
    assert_eq!(site.mails("a test")[0]["to"], "operator@site.example");

    let refused = ask(
        &node.owner(),
        "PUT",
        "settings/mail_user",
        json!({ "value": "ringfort" }),
    )
    .await;
    assert_eq!(refused.status, 422, "{refused:?}");

    // A machine's file can still add a login, which the relay would accept in the clear.
    set(&node, "mail_password", PASSWORD).await;
    let file = node.data.join("ringfort.toml");
    std::fs::write(
        &file,
        std::fs::read_to_string(&file).unwrap_or_default() + "mail_user = \"ringfort\"\n",
    )
    .unwrap();
    assert_eq!(
        ask(&node.owner(), "POST", "config/reload", Value::Null)
            .await
            .status,
        200
    );
    let refusal = send_test_mail(&node).await.unwrap_err();
    assert!(refusal.contains("never sent without TLS"), "{refusal}");
    assert!(refusal.contains("mail_user"), "{refusal}");
    assert_eq!(
        (site.events("login").len(), site.mails("a test").len()),
        (0, 1)
    );
}
