//! Passes listening sockets from one worker (the process that serves requests) to the next, so that
//! no client is refused while a new release starts.
//!
//! The first Ringfort process creates one Unix socket pair, and its descendants inherit both ends.
//! The old worker sends its listeners into that pair (`SCM_RIGHTS`). Until the next worker receives
//! them, the kernel keeps the listeners open and queues incoming connections.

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

/// The environment variable that passes the socket pair's two file descriptors to a child process.
pub const SOCKET_PAIR_ENV: &str = "RINGFORT_LISTENERS";
/// The maximum number of listeners that are handed over. It exceeds any realistic configuration.
/// Linux allows up to 253 descriptors in one message.
const LISTENERS_MAX: usize = 64;

/// The sending end and the receiving end of the socket pair. Both stay open while this process
/// runs.
pub struct HandoverSocketPair(OwnedFd, OwnedFd);

impl HandoverSocketPair {
    /// Creates a socket pair that child processes inherit. Returns `None` if the system call fails.
    pub fn new() -> Option<Self> {
        let pair = socketpair(
            AddressFamily::UNIX,
            SocketType::DGRAM,
            SocketFlags::empty(),
            None,
        );
        pair.ok().map(|(sender, receiver)| Self(sender, receiver))
    }

    /// Returns the two descriptor numbers, as the value for [`SOCKET_PAIR_ENV`].
    pub fn env_value(&self) -> String {
        format!("{},{}", self.0.as_raw_fd(), self.1.as_raw_fd())
    }

    fn inherited() -> Option<&'static Self> {
        static PAIR: OnceLock<Option<HandoverSocketPair>> = OnceLock::new();
        let open_from_env = || {
            let fd_numbers = std::env::var(SOCKET_PAIR_ENV).ok()?;
            let (sender, receiver) = fd_numbers.split_once(',')?;
            let open_end = |fd_number: &str| memory::inherited_socket(fd_number.parse().ok()?);
            Some(Self(open_end(sender)?, open_end(receiver)?))
        };
        PAIR.get_or_init(open_from_env).as_ref()
    }
}

/// Sends the listeners into the socket pair for the next worker process. Without a socket pair the
/// listeners close, and the next worker binds new ones.
pub fn store_listeners(listeners: &[OwnedFd]) {
    let Some(pair) = HandoverSocketPair::inherited() else {
        return;
    };

    let fds: Vec<BorrowedFd<'_>> = listeners
        .iter()
        .take(LISTENERS_MAX)
        .map(AsFd::as_fd)
        .collect();

    let mut ancillary_space =
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LISTENERS_MAX))];
    let mut ancillary_buffer = SendAncillaryBuffer::new(&mut ancillary_space);
    ancillary_buffer.push(SendAncillaryMessage::ScmRights(&fds));

    if let Err(error) = sendmsg(
        &pair.0,
        &[IoSlice::new(b"l")],
        &mut ancillary_buffer,
        SendFlags::DONTWAIT,
    ) {
        tracing::warn!(%error, "the listening sockets cannot be handed over; clients are refused for a moment");
    }
}

/// Receives the listeners that the previous worker has sent into the socket pair.
pub fn take_listeners() -> Vec<TcpListener> {
    let Some(pair) = HandoverSocketPair::inherited() else {
        return Vec::new();
    };

    let mut ancillary_space =
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LISTENERS_MAX))];
    let mut ancillary_buffer = RecvAncillaryBuffer::new(&mut ancillary_space);
    let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    let receive_result = recvmsg(
        &pair.1,
        &mut [IoSliceMut::new(&mut [0])],
        &mut ancillary_buffer,
        flags,
    );

    let fds = ancillary_buffer.drain().filter_map(|message| {
        if let RecvAncillaryMessage::ScmRights(fds) = message {
            Some(fds)
        } else {
            None
        }
    });
    let listeners = fds.flatten().map(TcpListener::from).collect();
    match receive_result {
        Ok(_) => listeners,
        Err(_) => Vec::new(),
    }
}
