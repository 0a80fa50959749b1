//! A sink whose receiver accepts connections and never answers. The timeout is 30 s:
//! `tests/run --long hangs`.

mod long {
    use serde_json::json;

    use crate::support::TIMEOUT;
    use crate::support::line::Line;
    use crate::support::queues::until_alarm;
    use crate::support::receiver::table;
    use crate::support::sinks::{Shop, create, put, settled, totals, until};
    use crate::support::timing::eventually_within;

    #[tokio::test]
    async fn a_delivery_times_out_is_reported_and_is_repeated_when_the_receiver_answers_again() {
        let shop = Shop::start().await;
        let line = Line::to(&[shop.receiver.url.replace("/in", "")]).await;
        create(
            &shop.client,
            "erp",
            &format!("{}/in", line.urls[0]),
            json!({ "behind": "1s" }),
        )
        .await;
        put(&shop.client, "before", json!(1)).await;
        shop.receiver.has(1).await;
        settled(&shop.client, "erp").await;

        line.hang();
        put(&shop.client, "stuck", json!(2)).await;
        until_alarm(&shop.client, "sink_behind", true).await;
        put(&shop.client, "meanwhile", json!(3)).await;
        let sink = until(&shop.client, "erp", "the timeout", |sink| {
            sink["state"] == "failing"
        })
        .await;
        assert!(
            sink["last_error"]
                .as_str()
                .unwrap()
                .contains("did not answer in 30 s"),
            "{sink}"
        );
        assert_eq!(shop.receiver.events().len(), 1);

        // A repeat may hang already, and has twice the timeout.
        line.resume();
        let all = async || Some(shop.receiver.events()).filter(|events| events.len() == 3);
        let events = eventually_within(2 * TIMEOUT, "all events", all).await;
        assert_eq!(
            json!(table(&events)),
            json!({ "before": 1, "stuck": 2, "meanwhile": 3 })
        );

        settled(&shop.client, "erp").await;
        until(&shop.client, "erp", "the end of the error", |sink| {
            sink["last_error"].is_null()
        })
        .await;
        until_alarm(&shop.client, "sink_behind", false).await;
        let [changes, delivered, waiting, parked, dropped, _sum] =
            totals(&shop.client, "erp").await;
        assert_eq!(
            [changes, delivered, waiting, parked, dropped],
            [3, 3, 0, 0, 0]
        );
    }
}
