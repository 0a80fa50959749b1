//! A node that fails at every start, and a client for its rescue console.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hyper::Method;
use ringfort::cli::client::{Client, Target};
use serde_json::{Value, json};

use crate::support::{Ask, Ended, Node, Reply, call, client, eventually, ringfort_in};

pub const PASSWORD: &str = "tall ships at dawn";
pub const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");

/// A node on its own port, and a file whose words make it fail.
pub struct Patient {
    pub node: Node,
    pub url: String,
    pub drill: PathBuf,
    /// The node's directory is in it.
    pub dir: tempfile::TempDir,
}

impl Patient {
    pub async fn start() -> Self {
        Self::start_by("http").await
    }

    pub async fn start_by(scheme: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let url = format!("{scheme}://127.0.0.1:{port}");
        let drill = dir.path().join("drill");
        let mut node = Self::spawn(dir.path(), &url, &drill);
        node.get_ready().await;
        Self {
            node,
            url,
            drill,
            dir,
        }
    }

    pub fn spawn(dir: &Path, url: &str, drill: &Path) -> Node {
        let environment = [("RINGFORT_TEST_CUT_FILE", drill.to_str().unwrap())];
        let words = ["--listen", url, "--peer-listen", "127.0.0.1:0"];
        Node::spawn_saying(&dir.join("data"), &[], &environment, &words)
    }

    /// A user who is written down for the rescue console, too.
    pub async fn user(&self, name: &str, scope: &str) {
        let document = json!({ "password": PASSWORD, "scopes": [scope] });
        let made = self
            .node
            .owner()
            .tell(Method::PUT, &format!("/v1/users/{name}"), &document)
            .await;
        made.map_err(|failure| failure.message).unwrap();
        let operators = self.node.data.join("identity/operators");
        eventually("it is noted", async || {
            std::fs::read_to_string(&operators)
                .is_ok_and(|text| text.contains(name))
                .then_some(())
        })
        .await;
    }

    /// Fails at every start from now on, until the rescue console answers; how long that took.
    pub async fn loops(&self) -> Duration {
        let began = Instant::now();
        std::fs::write(&self.drill, "exit1-always").unwrap();
        self.rescued(5).await;
        began.elapsed()
    }

    /// Waits for the rescue console after so many ends.
    pub async fn rescued(&self, ends: u64) -> Value {
        eventually("the rescue console", async || {
            let seen = self.seen().await?;
            (seen["state"] == "rescue" && seen["ends"] == ends).then_some(seen)
        })
        .await
    }

    pub async fn seen(&self) -> Option<Value> {
        self.node.owner().ask(Method::GET, "/v1/rescue").await.ok()
    }

    /// Nothing is wrong with it any more.
    pub fn heals(&self) {
        std::fs::remove_file(&self.drill).unwrap();
    }

    pub fn ringfort(&self, words: &[&str]) -> Ended {
        let data = self.node.data.to_str().unwrap();
        ringfort_in(
            self.dir.path(),
            &[&["rescue", "--data", data], words].concat(),
        )
    }

    pub fn reports(&self) -> Vec<Value> {
        let files = std::fs::read_dir(self.node.data.join("crashes"))
            .unwrap()
            .map(|file| file.unwrap().path());
        let mut paths: Vec<_> = files
            .filter(|path| path.extension().is_some_and(|end| end == "json"))
            .collect();
        paths.sort();
        paths
            .iter()
            .map(|path| serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap())
            .collect()
    }

    /// The console as somebody sees it who is signed in.
    pub async fn browser(&self, name: &str) -> Browser {
        let client = client(&self.url, None);
        let signed_in = sign_in(&client, &self.url, name, PASSWORD).await;
        assert_eq!(signed_in.status, 303, "{signed_in:?}");
        let cookie = signed_in
            .header("set-cookie")
            .unwrap()
            .split(';')
            .next()
            .unwrap()
            .to_owned();
        assert!(
            cookie.contains("-rescue="),
            "the session of the console stays as it is: {cookie}"
        );
        Browser {
            client,
            url: self.url.clone(),
            cookie,
        }
    }
}

/// Has a node tried again, where it serves its rescue console because a test let it fail so often.
pub async fn wake(data: &Path) {
    let owner = Client::new(Target::Socket(data.join("ctl.sock")), None);
    if owner
        .ask(Method::GET, "/v1/rescue")
        .await
        .is_ok_and(|seen| seen["state"] == "rescue")
    {
        let _answered_or_gone = owner.ask(Method::POST, "/v1/rescue/again").await;
    }
}

pub async fn sign_in(client: &Client, url: &str, name: &str, password: &str) -> Reply {
    let form = format!(
        "name={name}&password={}&next=/disk",
        password.replace(' ', "+")
    );
    call(client, "POST", "/sign-in", &[FORM, ("origin", url)], form).await
}

pub struct Browser {
    client: Client,
    url: String,
    pub cookie: String,
}

impl Browser {
    pub async fn ask(&self, method: &str, path: &str) -> Reply {
        let mut headers = vec![
            ("cookie", &*self.cookie),
            ("accept", "text/html"),
            ("origin", &*self.url),
        ];
        if method == "POST" {
            headers.push(FORM);
        }
        call(&self.client, method, path, &headers, "").await
    }

    pub async fn page(&self, path: &str) -> String {
        let reply = self.ask("GET", path).await;
        assert_eq!(reply.status, 200, "{path}: {reply:?}");
        let text = reply.text().to_owned();
        assert!(text.contains("RESCUE"), "{path}: {text}");
        assert!(
            text.contains("It does not answer devices"),
            "{path}: {text}"
        );
        text
    }
}
