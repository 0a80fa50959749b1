//! The register on three nodes: races for an id, a holder that falls silent, a minority, and a
//! change of n.

use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::register::{Gate, Held, ask, create, get, is_refused};
use crate::support::{api, eventually};

async fn races_have_one_winner(cluster: &Cluster) {
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    let gates = join_all(
        (0..6).map(async |at| Gate::begin(&clients[at % 3], &format!("racer-{at}"), 3600).await),
    )
    .await;
    for id in (0..20).map(|number| format!("race-{number}")) {
        let take = async |gate: &Gate| {
            eventually("a definite answer", async || {
                Some(gate.take(&id).await).filter(|it| it.status < 500)
            })
            .await
        };
        let answers = join_all(gates.iter().map(take)).await;
        let winners: Vec<usize> = (0..gates.len())
            .filter(|at| answers[*at].status == 200)
            .collect();
        assert_eq!(winners.len(), 1, "{answers:?}");
        let winner = gates[winners[0]].name.as_str();
        for lost in answers.iter().filter(|it| it.status != 200) {
            assert_eq!(is_refused(lost, 409, "held")["holder"]["name"], winner);
        }
        for client in &clients {
            assert_eq!(
                get(client, &format!("/{id}")).await["holder"]["name"],
                winner
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_rival_wins_a_race_and_a_holder_that_is_cut_off_loses_its_ids() {
    let cluster = Cluster::start(3).await;
    let [first, second, third] = [0, 1, 2].map(|node| cluster.client(node));
    create(&first).await;
    races_have_one_winner(&cluster).await;

    let idle = Gate::begin(&second, "idle", 3).await;
    let rival = Gate::begin(&first, "rival", 3600).await;
    let mut unchallenged = idle.hold("c").await;
    let holder = Gate::begin(&third, "holder", 3).await;
    let mut held = holder.hold("a").await;
    let other = holder.hold("b").await;
    held.save(&third, "1").await;
    cluster.cut("control@3 gossip@3 requests@3 bulk@3");
    let taken = eventually("the takeover", async || {
        Some(rival.take("a").await).filter(|it| it.status == 200)
    })
    .await;
    let mut new = Held::of("a", &taken);
    assert_eq!((new.fence, new.state.as_str()), (2, "1"));
    new.save(&first, "2").await;
    assert!([503, 504].contains(&held.send(&third, "\"in the minority\"").await.status));

    cluster.cut("");
    let over = eventually("an answer", async || {
        Some(holder.beat().await).filter(|it| it.status < 500)
    })
    .await;
    is_refused(&over, 409, "life_over");
    eventually("the healed node", async || {
        (ask(&third, "GET", "/b").await.json().get("holder") == Some(&Value::Null)).then_some(())
    })
    .await;
    is_refused(&holder.take("d").await, 409, "life_over");
    held.is_fenced(&third, "\"late\"").await;
    assert_eq!(get(&third, "/a/state").await, 2);
    assert_eq!(
        Gate::begin(&third, "holder", 3600)
            .await
            .hold("b")
            .await
            .fence,
        other.fence + 1
    );

    assert_eq!(idle.beat().await.status, 200, "nobody asked for its id");
    unchallenged.save(&second, "1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_states_follow_a_change_of_n() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client(0);
    api::three_vote(&client).await;
    cluster
        .bucket("devices", json!({ "kind": "register", "n": 1 }))
        .await;
    assert_eq!(
        api::ask(&client, "PUT", "buckets/devices", json!({ "n": 3 }))
            .await
            .status,
        200
    );
    let survives = async || api::get(&client, "status").await["survives"]["machines"] == 1;
    eventually("three copies", async || survives().await.then_some(())).await;
    let gate = Gate::begin(&client, "gate", 3600).await;
    let held = join_all((0..12).map(async |id| gate.hold(&format!("d{id}")).await)).await;
    cluster.signal(2, Signal::KILL);
    for held in held {
        let late = Held {
            fence: held.fence + 1,
            ..held
        };
        let answer = async || Some(late.send(&client, "1").await).filter(|it| it.status < 500);
        assert!(
            is_refused(
                &eventually("a definite answer", answer).await,
                409,
                "fenced"
            )["kept"]
                .is_string()
        );
    }
}
