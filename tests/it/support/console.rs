//! A console client that keeps a session cookie and runs no scripts.

use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ringfort::cli::client::{Client, NodeResponse};
use serde_json::json;

use crate::support::html_forms::Submission;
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
        Self {
            client: support::client(&node.url().await, None),
            cookie: String::new(),
        }
    }

    /// Signed in by a one-time link as a new user of these scopes.
    pub async fn signed_in(node: &Node, name: &str, scopes: &[&str]) -> Self {
        let user = json!({ "scopes": scopes, "password": PASSWORD });
        let path = format!("/v1/users/{name}");
        node.owner()
            .tell(Method::PUT, &path, &user)
            .await
            .map_err(|f| f.message)
            .unwrap();
        let wish = json!({ "user": name });
        let link = node
            .owner()
            .tell(Method::POST, "/v1/sign-in-links", &wish)
            .await
            .map_err(|f| f.message)
            .unwrap();
        let mut browser = Self::new(node).await;
        let reply = browser.get(link["path"].as_str().unwrap()).await;
        assert_eq!((reply.status, reply.header("location")), (303, Some("/")));
        browser.keep_cookie(&reply);
        browser
    }

    pub fn keep_cookie(&mut self, reply: &Reply) {
        let cookie = reply
            .header("set-cookie")
            .unwrap_or_else(|| panic!("no cookie in {reply:?}"));
        self.cookie = cookie.split(';').next().unwrap().to_owned();
    }

    pub async fn get(&self, path: &str) -> Reply {
        call(
            &self.client,
            "GET",
            path,
            &[HTML, ("cookie", &self.cookie)],
            "",
        )
        .await
    }

    /// A page that is there.
    pub async fn page(&self, path: &str) -> String {
        let reply = self.get(path).await;
        assert_eq!(reply.status, 200, "{path}: {}", reply.text());
        reply.text().to_owned()
    }

    /// Returns the page of a result, such as a new token's, in place of the redirect to it.
    pub async fn post(&self, path: &str, fields: &[(&str, &str)]) -> Reply {
        let reply = self.post_only(path, fields).await;
        follow_result(&self.client, &[HTML, ("cookie", &self.cookie)], reply).await
    }

    async fn post_only(&self, path: &str, fields: &[(&str, &str)]) -> Reply {
        let fields: Vec<String> = fields
            .iter()
            .map(|(k, v)| format!("{k}={}", utf8_percent_encode(v, NON_ALPHANUMERIC)))
            .collect();
        let headers = [HTML, FORM, SAME_ORIGIN, ("cookie", &self.cookie)];
        call(&self.client, "POST", path, &headers, fields.join("&")).await
    }

    /// Follows no redirect. An upload gets a small table as its file.
    pub async fn submit(&self, form: &Submission) -> Reply {
        if !form.is_upload {
            return self.post_only(&form.action, &form.pairs()).await;
        }

        let part = |name: &str, more: &str, value: &str| {
            format!(
                "--Xx\r\nContent-Disposition: form-data; name=\"{name}\"{more}\r\n\r\n{value}\r\n"
            )
        };
        let fields: String = form
            .fields
            .iter()
            .map(|(name, value)| part(name, "", value))
            .collect();
        let body =
            fields + &part("file", "; filename=\"rows.csv\"", "id,name\n1,one\n") + "--Xx--\r\n";
        let content_type = ("content-type", "multipart/form-data; boundary=Xx");
        call(
            &self.client,
            "POST",
            &form.action,
            &[HTML, content_type, SAME_ORIGIN, ("cookie", &self.cookie)],
            body,
        )
        .await
    }

    /// Sends a form that has only a file, and follows no redirect.
    pub async fn upload(&self, path: &str, file: &[u8]) -> Reply {
        let head = "--boundary\r\nContent-Disposition: form-data; name=\"file\"; filename=\"upload\"\r\n\r\n";
        let body = [head.as_bytes(), file, b"\r\n--boundary--\r\n"].concat();
        let multipart = ("content-type", "multipart/form-data; boundary=boundary");
        call(
            &self.client,
            "POST",
            path,
            &[HTML, SAME_ORIGIN, multipart, ("cookie", &self.cookie)],
            body,
        )
        .await
    }

    pub async fn stream(&self, path: &str) -> NodeResponse {
        let headers = [("accept", "text/event-stream"), ("cookie", &self.cookie)];
        send(&self.client, Method::GET, path, &headers, "").await
    }
}

/// Fetches the page of a form's result if the reply redirects to one, and otherwise returns the
/// reply.
pub async fn follow_result(client: &Client, headers: &[(&str, &str)], reply: Reply) -> Reply {
    match reply
        .header("location")
        .filter(|location| location.contains("result="))
    {
        Some(location) => call(client, "GET", location, headers, "").await,
        None => reply,
    }
}

/// The URL of the events that keep a page live.
pub fn live(page: &str) -> String {
    format!("/live?page={}", utf8_percent_encode(page, NON_ALPHANUMERIC))
}

/// Reads a stream until some text came; the rest is kept for the next call.
pub async fn until_it_says(stream: &mut NodeResponse, text: &mut String, wanted: &str) {
    let began = std::time::Instant::now();
    while !text.contains(wanted) {
        assert!(
            began.elapsed() < 3 * support::TIMEOUT,
            "timed out waiting for {wanted}: {text}"
        );
        let piece = stream.read_chunk().await.map_err(|f| f.message).unwrap();
        let piece = piece.unwrap_or_else(|| panic!("the stream ended before {wanted}: {text}"));
        // A piece may end within a letter.
        text.push_str(&String::from_utf8_lossy(&piece));
    }
}

/// The name of the field that a refusal marks.
pub fn marked_field(html: &str) -> Option<&str> {
    let tag = html.split('<').find(|tag| tag.contains("aria-invalid"))?;
    tag.split_once(" name=\"")?.1.split('"').next()
}
