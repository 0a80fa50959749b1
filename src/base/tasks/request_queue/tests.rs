//! The queue keeps its order, and uses further threads when one is not enough.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::timeout;

use super::RequestQueue;
use crate::tasks::Caught;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn tasks_run_in_order_and_a_panic_ends_only_its_own() {
    let queue = RequestQueue::new();
    let (sender, mut receiver) = mpsc::channel(8);
    for number in 0..5 {
        let sender = sender.clone();
        queue.spawn(Caught::new(async move {
            assert_ne!(number, 2);
            sender.try_send(number).unwrap();
        }));
    }
    drop(sender);
    for expected in [Some(0), Some(1), Some(3), Some(4), None] {
        assert_eq!(receiver.recv().await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_get_past_one_that_blocks() {
    let queue = RequestQueue::new();
    let (release, released) = std::sync::mpsc::sync_channel(1);
    let (sender, mut receiver) = oneshot::channel();
    queue.spawn(Caught::new(async move {
        sender.send(released.recv_timeout(TIMEOUT)).unwrap()
    }));
    queue.spawn(Caught::new(async move { release.send(()).unwrap() }));
    while receiver.is_empty() {
        std::thread::park_timeout(Duration::from_millis(5));
        queue.relieve(queue.now_ns());
    }
    assert_eq!(receiver.try_recv(), Ok(Ok(())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn short_polls_that_fill_one_thread_are_spread_over_all() {
    let queue = RequestQueue::new();
    let at_work = Arc::new(AtomicUsize::new(0));
    let were_all_used = Arc::new(AtomicBool::new(false));
    let (alive, mut ended) = mpsc::channel::<()>(1);
    for _ in 0..16 {
        let shared = (at_work.clone(), were_all_used.clone(), alive.clone());
        queue.spawn(Caught::new(async move {
            let (at_work, were_all_used, _alive) = shared;
            while !were_all_used.load(Ordering::SeqCst) {
                were_all_used.fetch_or(
                    at_work.fetch_add(1, Ordering::SeqCst) == 3,
                    Ordering::SeqCst,
                );
                std::thread::park_timeout(Duration::from_micros(300));
                at_work.fetch_sub(1, Ordering::SeqCst);
                yield_now().await;
            }
        }));
    }
    drop(alive);
    timeout(TIMEOUT, ended.recv()).await.unwrap();
    assert!(were_all_used.load(Ordering::SeqCst));
}
