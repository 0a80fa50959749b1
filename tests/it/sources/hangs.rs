//! A source whose server accepts connections and never answers. The timeout is 60 s:
//! `tests/run --long hangs`.

mod long {
    use serde_json::{Value, json};

    use crate::support::api::{ask, get};
    use crate::support::line::Line;
    use crate::support::nginx::Nginx;
    use crate::support::queues::until_alarm;
    use crate::support::sources::settled;
    use crate::support::tasks::RARELY;
    use crate::support::timing::eventually_within;
    use crate::support::{Node, TIMEOUT};

    #[tokio::test]
    async fn a_try_times_out_is_reported_and_is_repeated_when_the_server_answers_again() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(&dir.path().join("data")).await;
        let owner = node.owner();
        let nginx = Nginx::start().await;
        let line = Line::to(&[nginx.url("").trim_end_matches('/').to_owned()]).await;

        nginx.serve("prices.csv", "id,price\nbolt,old\n");
        let from = format!("{}/prices.csv", line.urls[0]);
        let definition =
            json!({ "from": from, "bucket": "prices", "every": RARELY, "mode": "mirror" });
        assert_eq!(
            ask(&owner, "PUT", "sources/prices", definition)
                .await
                .status,
            201
        );
        settled(&owner, "prices", 1).await;

        line.hang();
        nginx.serve("prices.csv", "id,price\nbolt,newer\n");
        assert_eq!(
            ask(&owner, "POST", "sources/prices/run", Value::Null)
                .await
                .status,
            200
        );
        let source = async || get(&owner, "sources/prices").await;
        let failed_try = async || {
            Some(source().await["runs"][0].take()).filter(|run| run["failure"].is_string())
        };
        let run = eventually_within(2 * TIMEOUT, "the timeout", failed_try).await;
        assert!(
            run["detail"]
                .as_str()
                .unwrap()
                .contains("the server sent nothing for 60 s"),
            "{run}"
        );

        // A timeout is a miss, and only the third in a row needs an operator.
        assert_eq!(source().await["failure"], Value::Null);
        let is_failing = async || source().await["failure"].is_string().then_some(());
        eventually_within(4 * TIMEOUT, "the third miss", is_failing).await;
        until_alarm(&owner, "source_failed", true).await;
        assert_eq!(get(&owner, "kv/prices/bolt").await["price"], "old");

        // Nobody orders another run. The next try may hang already, and then the one after it
        // succeeds.
        line.resume();
        let is_imported =
            async || (get(&owner, "kv/prices/bolt").await["price"] == "newer").then_some(());
        eventually_within(3 * TIMEOUT, "the new row", is_imported).await;
        let recovered = settled(&owner, "prices", 1).await;
        assert!(recovered["failure"].is_null(), "{recovered}");
        assert!(recovered["runs"][0]["outcome"] == "ok", "{recovered}");
        until_alarm(&owner, "source_failed", false).await;
    }
}
