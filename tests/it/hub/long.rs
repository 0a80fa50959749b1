//! The hub's list with 1,000 simulated sites, in Chromium.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};

use crate::support::api::get;
use crate::support::hub::Hub;
use crate::support::{assert_speed, call, client};

const SITES: usize = 1000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_the_list_of_1000_sites_opens_within_a_second() {
    let hub = Hub::start().await;
    let summary = get(&hub.site("real").await.owner(), "hub/summary")
        .await
        .to_string()
        .replace("\"every_s\":5", "\"every_s\":900");

    let began = Instant::now();
    let check_in = async |number| {
        let name = format!("site-{number}");
        let site = client(
            &format!("http://127.0.0.1:{}", hub.port),
            Some(&hub.token(&name)),
        );
        assert_eq!(
            call(
                &site,
                "POST",
                &format!("/app/check-in?site={name}"),
                &[],
                summary.clone()
            )
            .await
            .status,
            200
        );
    };
    stream::iter(1..SITES)
        .for_each_concurrent(8, check_in)
        .await;
    println!("{SITES} check-ins: {:.1?}", began.elapsed());

    let (browser, pages) = hub.browser().await;
    let mut times = Vec::new();
    for _ in 0..9 {
        browser.go(&pages).await;
        // From the start of the navigation to the frame that shows all rows.
        let script = format!(
            "const done = arguments[0], poll = () => document.querySelectorAll('#sites tbody tr').length === {SITES} \
             ? requestAnimationFrame(() => setTimeout(() => done(performance.now()))) : setTimeout(poll, 5); poll()"
        );
        times.push(Duration::from_secs_f64(
            browser.run_async(&script).await.as_f64().unwrap() / 1000.0,
        ));
    }

    times.sort_unstable();
    println!(
        "the list of {SITES} sites: median {:.0?} of {times:.0?}",
        times[4]
    );
    assert_speed(times[4] <= Duration::from_secs(1), format!("{times:?}"));
}
