//! A long line on loopback: it forwards TCP with a delay, and can be cut, narrowed or made to hang.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, Take};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// The default one-way delay. A round trip takes 100 ms.
const DELAY: Duration = Duration::from_millis(50);
const NARROW_BYTES: u64 = 100_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    Up,
    /// New connections break after [`NARROW_BYTES`] in one direction. So a large call fails as on a
    /// slow line, but at once.
    Narrow,
    Cut,
}

pub struct Line {
    state: watch::Sender<State>,
    one_way: watch::Sender<Duration>,
    /// One for each URL that it leads to.
    pub urls: Vec<String>,
}

impl Line {
    pub async fn to(targets: &[String]) -> Self {
        let state = watch::Sender::new(State::Up);
        let one_way = watch::Sender::new(DELAY);
        let mut urls = Vec::new();
        for target in targets {
            let (scheme, address) = target.split_once("://").unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            urls.push(format!("{scheme}://{}", listener.local_addr().unwrap()));
            let address = address.to_owned();
            let state = state.subscribe();
            let one_way = one_way.subscribe();
            tokio::spawn(async move {
                while let Ok((near, _)) = listener.accept().await {
                    tokio::spawn(carry(near, address.clone(), state.clone(), one_way.clone()));
                }
            });
        }
        Self {
            state,
            one_way,
            urls,
        }
    }

    /// Changes the delay of open and future connections.
    pub fn set_round_trip(&self, round_trip: Duration) {
        self.one_way.send_replace(round_trip / 2);
    }

    /// Still accepts connections, but holds back what they send for longer than any test runs.
    pub fn hang(&self) {
        self.one_way.send_replace(Duration::from_hours(24));
    }

    /// Ends [`Self::hang`]. A connection that has sent something meanwhile goes on hanging.
    pub fn resume(&self) {
        self.one_way.send_replace(DELAY);
    }

    pub fn set(&self, state: State) {
        self.state.send_replace(state);
    }
}

async fn carry(
    near: TcpStream,
    address: String,
    mut state: watch::Receiver<State>,
    one_way: watch::Receiver<Duration>,
) {
    let Ok(far) = TcpStream::connect(address).await else {
        return;
    };
    let _both = (near.set_nodelay(true), far.set_nodelay(true));
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    let bytes_max = if *state.borrow() == State::Narrow {
        NARROW_BYTES
    } else {
        u64::MAX
    };
    tokio::select! {
        biased;
        _ = state.wait_for(|state| *state == State::Cut) => {}
        () = delay(near_in.take(bytes_max), far_out, &one_way) => {}
        () = delay(far_in.take(bytes_max), near_out, &one_way) => {}
    }
}

async fn delay(
    mut from: Take<OwnedReadHalf>,
    mut to: OwnedWriteHalf,
    one_way: &watch::Receiver<Duration>,
) {
    let (queue, mut queued) = mpsc::channel::<(Instant, Vec<u8>)>(1024);
    let read = async move {
        let mut piece = vec![0; 64 * 1024];
        while let Ok(len @ 1..) = from.read(&mut piece).await {
            let due = Instant::now() + *one_way.borrow();
            let _ended = queue.send((due, piece[..len].to_vec())).await;
        }
    };
    let write = async {
        while let Some((due, piece)) = queued.recv().await {
            sleep_until(due).await;
            let _ended = to.write_all(&piece).await;
        }
    };
    tokio::join!(read, write);
}
