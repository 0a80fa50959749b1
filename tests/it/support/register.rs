//! Creates registers, and acts as the holder of an id.

use ringfort::base::time::WallTime;
use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::{Node, Reply, call, eventually};

pub const DEVICES: &str = "/v1/register/devices";

pub async fn ask(client: &Client, method: &str, rest: &str) -> Reply {
    call(client, method, &format!("{DEVICES}{rest}"), &[], "").await
}

pub async fn get(client: &Client, rest: &str) -> Value {
    let reply = ask(client, "GET", rest).await;
    assert_eq!(reply.status, 200, "{rest}: {reply:?}");
    reply.json()
}

#[track_caller]
pub fn is_refused(reply: &Reply, status: u16, code: &str) -> Value {
    assert_eq!(reply.status, status, "{reply:?}");
    assert_eq!(reply.problem().1, code, "{reply:?}");
    reply.json()
}

pub async fn create(client: &Client) {
    let made = call(
        client,
        "PUT",
        "/v1/buckets/devices",
        &[],
        r#"{"kind":"register"}"#,
    )
    .await;
    assert_eq!(made.status, 201, "{made:?}");
}

pub async fn lone_node() -> (tempfile::TempDir, Node, Client) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let admin = node.client("admin", &["admin"]).await;
    create(&admin).await;
    (dir, node, admin)
}

/// A program at one node.
pub struct Gate {
    client: Client,
    pub name: String,
    pub life: String,
}

/// What a take has answered.
#[derive(Clone)]
pub struct Held {
    pub id: String,
    pub fence: u64,
    pub etag: String,
    pub state: String,
}

impl Gate {
    /// The life is made up, because a new control leader gives out none in its first seconds.
    pub async fn begin(client: &Client, name: &str, patience_s: u64) -> Self {
        let life = format!(
            "{:016x}.{patience_s}000.{name}",
            WallTime::now().as_millis()
        );
        let gate = Self {
            client: client.clone(),
            name: name.to_owned(),
            life,
        };
        eventually("a heartbeat", async || {
            (gate.beat().await.status == 200).then_some(())
        })
        .await;
        gate
    }

    pub async fn beat(&self) -> Reply {
        let beat = json!({ "life": self.life, "url": format!("http://{}.example", self.name) });
        call(
            &self.client,
            "PUT",
            &format!("/v1/programs/{}", self.name),
            &[],
            beat.to_string(),
        )
        .await
    }

    pub async fn take(&self, id: &str) -> Reply {
        ask(&self.client, "POST", &format!("/{id}?as={}", self.life)).await
    }

    pub async fn hold(&self, id: &str) -> Held {
        Held::of(id, &self.take(id).await)
    }
}

impl Held {
    #[track_caller]
    pub fn of(id: &str, taken: &Reply) -> Self {
        assert_eq!(taken.status, 200, "{taken:?}");
        let [fence, etag] =
            ["ringfort-fence", "etag"].map(|name| taken.header(name).unwrap().to_owned());
        Self {
            id: id.to_owned(),
            fence: fence.parse().unwrap(),
            etag,
            state: taken.text().to_owned(),
        }
    }

    pub async fn send(&self, client: &Client, state: &str) -> Reply {
        let fence = self.fence.to_string();
        let headers = [
            ("ringfort-fence", fence.as_str()),
            ("if-match", &self.etag),
            ("content-type", "application/json"),
        ];
        call(
            client,
            "PUT",
            &format!("{DEVICES}/{}", self.id),
            &headers,
            state.to_owned(),
        )
        .await
    }

    pub async fn save(&mut self, client: &Client, state: &str) {
        let saved = self.send(client, state).await;
        assert_eq!(
            (saved.status, &saved.json()["fence"]),
            (200, &json!(self.fence)),
            "{saved:?}"
        );
        assert_eq!(saved.json()["etag"].as_str(), saved.header("etag"));
        saved.header("etag").unwrap().clone_into(&mut self.etag);
    }

    /// Returns the name under which the state is kept.
    pub async fn is_fenced(&self, client: &Client, state: &str) -> String {
        let kept = is_refused(&self.send(client, state).await, 409, "fenced")["kept"]
            .as_str()
            .unwrap()
            .to_owned();
        assert_eq!(
            ask(client, "GET", &format!("/{}/refused/{kept}", self.id))
                .await
                .text(),
            state
        );
        kept
    }

    pub async fn let_go(&self, client: &Client, query: &str) -> Reply {
        let fence = self.fence.to_string();
        call(
            client,
            "DELETE",
            &format!("{DEVICES}/{}{query}", self.id),
            &[("ringfort-fence", &fence)],
            "",
        )
        .await
    }
}

/// Gives an id to `one`, which loses it to `two`. Returns the hold of `two`, and the name of the
/// refused state of `one`.
pub async fn hand_over(admin: &Client, [one, two]: [&Gate; 2], id: &str) -> (Held, String) {
    let old = one.hold(id).await;
    assert_eq!(ask(admin, "POST", &format!("/{id}/free")).await.status, 204);
    let mut new = two.hold(id).await;
    new.save(admin, r#"{"count":2,"note":"present-state"}"#)
        .await;
    (
        new,
        old.is_fenced(admin, r#"{"count":1,"note":"<b>late-state</b>"}"#)
            .await,
    )
}

/// Creates the register, with one id that has a holder, a state and a refused state.
pub async fn furnish(admin: &Client, id: &str) -> (Held, String) {
    create(admin).await;
    let gates = [
        Gate::begin(admin, "gate-1", 3600).await,
        Gate::begin(admin, "gate-2", 3600).await,
    ];
    hand_over(admin, gates.each_ref(), id).await
}

/// After a restore or a loss: the id is free, its earlier fence is refused, and the next one is
/// higher.
pub async fn is_outdated(client: &Client, earlier: &Held) -> Held {
    let gate = Gate::begin(client, &format!("after-{}", earlier.fence), 3600).await;
    let view = eventually("a look-up", async || {
        Some(ask(client, "GET", &format!("/{}", earlier.id)).await).filter(|it| it.status != 503)
    })
    .await;
    assert_eq!(
        (view.status, &view.json()["holder"]),
        (200, &Value::Null),
        "{view:?}"
    );
    earlier.is_fenced(client, "\"before the take\"").await;
    let new = gate.hold(&earlier.id).await;
    assert!(
        earlier.fence < new.fence,
        "{} after {}",
        new.fence,
        earlier.fence
    );
    assert!(new.fence < 1 << 53, "{} after {}", new.fence, earlier.fence);
    Held {
        etag: "*".to_owned(),
        ..earlier.clone()
    }
    .is_fenced(client, "\"after the take\"")
    .await;
    new
}
