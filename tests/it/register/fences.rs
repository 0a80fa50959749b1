//! Fences never repeat: after a restart, a restore, an accepted loss, and in a register that is
//! created again.

use serde_json::json;

use crate::support::damage::accept_loss;
use crate::support::register::{
    Gate, ask, create, furnish, get, is_outdated, is_refused, lone_node,
};
use crate::support::{Node, call, eventually};

#[tokio::test]
async fn a_backup_brings_states_back_under_higher_fences_each_time() {
    let dir = tempfile::tempdir().unwrap();
    let old = Node::start(&dir.path().join("old")).await;
    let (saved, kept) = furnish(&old.owner(), "a").await;
    let file = call(&old.owner(), "GET", "/v1/backup", &[], "").await.body;
    // The backup does not know this fence.
    saved.let_go(&old.owner(), "").await;
    let mut latest = Gate::begin(&old.owner(), "later", 3600)
        .await
        .hold("a")
        .await;

    let (new, third) = tokio::join!(
        async { Node::start(&dir.path().join("new")).await },
        async { Node::start(&dir.path().join("third")).await }
    );
    for (node, query) in [(&new, ""), (&third, ""), (&third, "?bucket=devices")] {
        let owner = node.owner();
        call(&owner, "DELETE", "/v1/buckets/devices", &[], "").await;
        let report = call(
            &owner,
            "POST",
            &format!("/v1/restore{query}"),
            &[],
            file.clone(),
        )
        .await;
        assert_eq!(
            (report.status, &report.json()["buckets"]),
            (200, &json!(["devices"])),
            "{report:?}"
        );
        assert_eq!(
            get(&owner, "/a/refused").await["refused"]
                .as_array()
                .unwrap()
                .len(),
            1
        );
        assert_eq!(get(&owner, &format!("/a/refused/{kept}")).await["count"], 1);
        saved.is_fenced(&owner, "\"of the backup\"").await;
        latest = is_outdated(&owner, &latest).await;
        assert!(latest.state.contains("present-state"), "{}", latest.state);
    }
}

#[tokio::test]
async fn a_restore_passes_fences_that_have_jumped_ahead_of_the_clock() {
    let (dir, _lost, admin) = lone_node().await;
    let backup = async || call(&admin, "GET", "/v1/backup", &[], "").await.body;
    let bring_back = async |file: Vec<u8>| {
        assert_eq!(
            call(&admin, "DELETE", "/v1/buckets/devices", &[], "")
                .await
                .status,
            204
        );
        assert_eq!(
            call(&admin, "POST", "/v1/restore?bucket=devices", &[], file)
                .await
                .status,
            200
        );
    };
    bring_back(backup().await).await;
    let file = backup().await;
    for _ in 0..2 {
        bring_back(file.clone()).await;
    }
    let last = Gate::begin(&admin, "last", 3600).await.hold("a").await;
    let new = Node::start(&dir.path().join("new")).await;
    assert_eq!(
        call(&new.owner(), "POST", "/v1/restore", &[], file)
            .await
            .status,
        200
    );
    assert!(
        Gate::begin(&new.owner(), "next", 3600)
            .await
            .hold("a")
            .await
            .fence
            > last.fence
    );
}

#[tokio::test]
async fn a_register_that_is_created_again_has_no_states_and_higher_fences() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let owner = node.owner();
    let (held, _) = furnish(&owner, "a").await;
    assert_eq!(
        call(&owner, "DELETE", "/v1/buckets/devices", &[], "")
            .await
            .status,
        204
    );
    is_refused(&held.send(&owner, "1").await, 404, "no_such_bucket");
    create(&owner).await;
    assert_eq!(get(&owner, "/a/refused").await["refused"], json!([]));
    assert_eq!(is_outdated(&owner, &held).await.state, "");
}

#[tokio::test]
async fn a_holder_outlasts_a_restart_but_not_an_accepted_loss() {
    let (dir, mut node, _) = lone_node().await;
    let data = dir.path().join("d");
    let owner = node.owner();
    let gate = Gate::begin(&owner, "one", 3600).await;
    let mut held = gate.hold("a").await;
    node.kill();
    node = Node::start(&data).await;
    held.save(&owner, "\"to be damaged\"").await;
    assert_eq!(gate.hold("a").await.fence, held.fence);
    // Damage at the very end of the journal would look like a write that was never acknowledged.
    gate.hold("b").await.save(&owner, "1").await;
    node.kill();

    let segments = std::fs::read_dir(data.join("journal"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let find = |segment| {
        let bytes = std::fs::read(&segment).ok()?;
        Some((
            bytes
                .windows(13)
                .position(|window| window == b"to be damaged")?,
            bytes,
            segment,
        ))
    };
    let (at, mut bytes, segment) = segments.filter_map(find).next().unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    accept_loss(&data, ".seg");
    let _node = Node::start(&data).await;
    is_outdated(&owner, &held).await;
    let over = eventually("an answer", async || {
        Some(gate.beat().await).filter(|it| it.status < 500)
    })
    .await;
    is_refused(&over, 409, "life_over");
    assert_eq!(ask(&owner, "GET", "/b/state").await.text(), "1");
}
