//! Jobs that put into full groups neither wait for each other nor repeat for ever. Four large jobs
//! fill a group.

use ringfort::cli::client::Client;
use serde_json::json;

use crate::support::api::{ask, get};
use crate::support::apps::{apply, start_app};
use crate::support::objects::until;
use crate::support::queues::until_drained;
use crate::support::{call, timing};

const SETUP: &str = "objects.A.bucket = 'a'\nqueues.orders.to = 'app:order'\n";
const CODE: &str = "const large = (to) => ({ to, padding: 'x'.repeat(60000) });
    export const A = { add(me) { me.enqueue('q', large(), { group: me.id }); } };
    export async function order({ value: { group, to, count, object } }, ctx) {
      if (object) return ctx.call('A', object, 'add');
      for (let i = 0; i < count; i++) await ctx.enqueue('q', large(to), { group, tries: 1 });
    }
    export const book = ({ value }, ctx) => value.to && ctx.enqueue('q', large(), { group: value.to });";

async fn order(client: &Client, job: serde_json::Value) {
    let headers = [("content-type", "application/json")];
    assert_eq!(
        call(
            client,
            "POST",
            "/v1/queue/orders?tries=1",
            &headers,
            job.to_string()
        )
        .await
        .status,
        200
    );
}

async fn until_orders_wait(client: &Client, count: u64) {
    timing::until("waiting orders", async || {
        get(client, "queue/orders").await["delayed"] == count
    })
    .await;
}

#[tokio::test]
async fn two_full_groups_that_put_into_each_other_drain() {
    let (vendor, _node, owner) = start_app(&format!("{SETUP}queues.q = {{}}"), CODE).await;
    for (group, to) in [("a", "b"), ("b", "a")].repeat(5) {
        order(&owner, json!({ "group": group, "to": to, "count": 1 })).await;
    }
    until_orders_wait(&owner, 2).await;

    apply(
        &owner,
        vendor.pack_setup("2", &format!("{SETUP}queues.q.to = 'app:book'")),
    )
    .await;
    until_drained(&owner).await;
    assert_eq!(get(&owner, "queue/orders").await["dead"], 0);
}

#[tokio::test]
async fn a_job_that_puts_more_than_a_group_holds_waits_for_room_or_fails() {
    let (_vendor, _node, owner) = start_app(&format!("{SETUP}queues.q = {{}}"), CODE).await;
    order(&owner, json!({ "group": "moving", "count": 8 })).await;
    let length = async || {
        get(&owner, "queue/q/jobs?group=moving").await["jobs"]
            .as_array()
            .unwrap()
            .len()
    };
    timing::until("the reserve", async || length().await == 5).await;
    ask(
        &owner,
        "POST",
        "queue/q/cancel",
        json!({ "group": "moving" }),
    )
    .await;

    order(&owner, json!({ "group": "stalled", "count": 8 })).await;
    until(
        &owner,
        "/v1/queue/orders/dead",
        "than its reserve holds",
        true,
    )
    .await;
    assert_eq!(length().await, 3);
}

#[tokio::test]
async fn a_job_that_no_put_waits_for_adds_nothing_to_a_backlog() {
    let (_vendor, _node, owner) = start_app(&format!("{SETUP}queues.q = {{}}"), CODE).await;
    for _ in 0..6 {
        order(&owner, json!({ "object": "a" })).await;
    }
    until_orders_wait(&owner, 1).await;
    assert_eq!(
        get(&owner, "kv/a/a").await["out"].as_array().unwrap().len(),
        1
    );
}
