//! Passes listening sockets to the next worker, so no client is refused while another release
//! starts. The listeners wait inside a socket pair, whose two ends every Ringfort process inherits
//! from the first. The kernel keeps them open and queues connections meanwhile.

use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::OnceLock;

use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};

use ringfort_base::memory;

/// The environment variable that passes both ends to a child process.
pub const LISTENERS: &str = "RINGFORT_LISTENERS";
/// The most listeners that are passed on, which is more than anyone configures. One message can
/// carry 253 descriptors.
const LISTENERS_MAX: usize = 64;

/// The socket pair, open for as long as this process runs.
pub struct Pair(OwnedFd, OwnedFd);

impl Pair {
    /// Creates a pair that child processes inherit. Returns `None` if the system refuses.
    pub fn new() -> Option<Self> {
        let pair = socketpair(
            AddressFamily::UNIX,
            SocketType::DGRAM,
            SocketFlags::empty(),
            None,
        );
        pair.ok().map(|(sender, receiver)| Self(sender, receiver))
    }

    /// The value for [`LISTENERS`].
    pub fn names(&self) -> String {
        format!("{},{}", self.0.as_raw_fd(), self.1.as_raw_fd())
    }

    fn inherited() -> Option<&'static Self> {
        static PAIR: OnceLock<Option<Pair>> = OnceLock::new();
        let adopt = || {
            let names = std::env::var(LISTENERS).ok()?;
            let (sender, receiver) = names.split_once(',')?;
            let end = |name: &str| memory::inherited_socket(name.parse().ok()?);
            Some(Self(end(sender)?, end(receiver)?))
        };
        PAIR.get_or_init(adopt).as_ref()
    }
}

/// Leaves listeners for the next worker. Without a socket pair they close, and that worker binds
/// again.
pub fn leave(listeners: &[OwnedFd]) {
    let Some(pair) = Pair::inherited() else {
        return;
    };

    let fds: Vec<BorrowedFd<'_>> = listeners
        .iter()
        .take(LISTENERS_MAX)
        .map(AsFd::as_fd)
        .collect();

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LISTENERS_MAX))];
    let mut message = SendAncillaryBuffer::new(&mut space);
    message.push(SendAncillaryMessage::ScmRights(&fds));

    if let Err(error) = sendmsg(
        &pair.0,
        &[IoSlice::new(b"l")],
        &mut message,
        SendFlags::DONTWAIT,
    ) {
        tracing::warn!(%error, "the listening sockets cannot be handed over; clients are refused for a moment");
    }
}

/// Takes the listeners that the previous worker left.
pub fn take() -> Vec<TcpListener> {
    let Some(pair) = Pair::inherited() else {
        return Vec::new();
    };

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LISTENERS_MAX))];
    let mut message = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    let received = recvmsg(
        &pair.1,
        &mut [IoSliceMut::new(&mut [0])],
        &mut message,
        flags,
    );

    let fds = message.drain().filter_map(|part| {
        if let RecvAncillaryMessage::ScmRights(fds) = part {
            Some(fds)
        } else {
            None
        }
    });
    let listeners = fds.flatten().map(TcpListener::from).collect();
    match received {
        Ok(_) => listeners,
        Err(_) => Vec::new(),
    }
}
