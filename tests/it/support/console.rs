//! A console client that keeps a session cookie and runs no scripts.

use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ringfort::cli::client::{Answer, Client};
use serde_json::json;

use crate::support::{self, Ask, Node, Reply, call, send};

pub const PASSWORD: &str = "tall ships at dawn";

pub const SAME_ORIGIN: (&str, &str) = ("sec-fetch-site", "same-origin");
pub const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");
pub const HTML: (&str, &str) = ("accept", "text/html,application/xhtml+xml,*/*;q=0.8");

/// A browser without script: it keeps its session's cookie and sends what browsers send.
pub struct Browser {
    pub client: Client,
    pub cookie: String,
}

impl Browser {
    pub async fn new(node: &Node) -> Self {
        Self { client: support::client(&node.url().await, None), cookie: String::new() }
    }

    /// Signed in by a one-time link as a new user of these scopes.
    pub async fn signed_in(node: &Node, name: &str, scopes: &[&str]) -> Self {
        let user = json!({ "scopes": scopes, "password": PASSWORD });
        let path = format!("/v1/users/{name}");
        node.owner().tell(Method::PUT, &path, &user).await.map_err(|f| f.message).unwrap();
        let wish = json!({ "user": name });
        let link = node.owner().tell(Method::POST, "/v1/sign-in-links", &wish).await.map_err(|f| f.message).unwrap();
        let mut browser = Self::new(node).await;
        let reply = browser.get(link["path"].as_str().unwrap()).await;
        assert_eq!((reply.status, reply.header("location")), (303, Some("/")));
        browser.keep_cookie(&reply);
        browser
    }

    pub fn keep_cookie(&mut self, reply: &Reply) {
        let cookie = reply.header("set-cookie").unwrap_or_else(|| panic!("no cookie in {reply:?}"));
        self.cookie = cookie.split(';').next().unwrap().to_owned();
    }

    pub async fn get(&self, path: &str) -> Reply {
        call(&self.client, "GET", path, &[HTML, ("cookie", &self.cookie)], "").await
    }

    /// A page that is there.
    pub async fn page(&self, path: &str) -> String {
        let reply = self.get(path).await;
        assert_eq!(reply.status, 200, "{path}: {}", reply.text());
        reply.text().to_owned()
    }

    pub async fn post(&self, path: &str, fields: &[(&str, &str)]) -> Reply {
        let fields: Vec<String> =
            fields.iter().map(|(k, v)| format!("{k}={}", utf8_percent_encode(v, NON_ALPHANUMERIC))).collect();
        let headers = [HTML, FORM, SAME_ORIGIN, ("cookie", &self.cookie)];
        call(&self.client, "POST", path, &headers, fields.join("&")).await
    }

    pub async fn stream(&self, path: &str) -> Answer {
        let headers = [("accept", "text/event-stream"), ("cookie", &self.cookie)];
        send(&self.client, Method::GET, path, &headers, "").await
    }
}

/// Reads a stream until some text came; the rest is kept for the next call.
pub async fn until_it_says(stream: &mut Answer, text: &mut String, wanted: &str) {
    let began = std::time::Instant::now();
    while !text.contains(wanted) {
        assert!(began.elapsed() < 3 * support::TIMEOUT, "timed out waiting for {wanted}: {text}");
        let piece = stream.piece().await.map_err(|f| f.message).unwrap();
        let piece = piece.unwrap_or_else(|| panic!("the stream ended before {wanted}: {text}"));
        // A piece may end within a letter.
        text.push_str(&String::from_utf8_lossy(&piece));
    }
}
