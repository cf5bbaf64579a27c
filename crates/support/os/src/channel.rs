//! A conversation between two processes of a host, of which one may be hostile.
//!
//! Each message is one packet of JSON on a Unix socket of the type `SOCK_SEQPACKET`, and may carry one descriptor.

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{AddressFamily, Shutdown, SocketAddrUnix, SocketFlags, SocketType};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

/// The longest message. A packet must fit into the socket's buffer, which has 208 KiB by default.
const MESSAGE_BYTES_MAX: usize = 128 << 10;

/// One end of a conversation. Dropping it ends the conversation.
#[derive(Debug)]
pub struct Channel(OwnedFd);

impl From<OwnedFd> for Channel {
    fn from(socket: OwnedFd) -> Channel {
        Channel(socket)
    }
}

impl From<Channel> for OwnedFd {
    fn from(channel: Channel) -> OwnedFd {
        channel.0
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Channel {
    /// Creates both ends.
    ///
    /// # Errors
    /// Fails if the process has no free descriptors.
    pub fn pair() -> io::Result<(Channel, Channel)> {
        let (one, other) =
            rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((Channel(one), Channel(other)))
    }

    /// Connects to a listening socket.
    ///
    /// # Errors
    /// Fails like `connect(2)`.
    pub fn connect(path: &Path) -> io::Result<Channel> {
        let socket =
            rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let address = SocketAddrUnix::new(path)?;
        rustix::io::retry_on_intr(|| rustix::net::connect(&socket, &address))?;
        Ok(Channel(socket))
    }

    /// Sends a message, and a copy of `descriptor`.
    ///
    /// # Errors
    /// Fails if the other end is closed, or if the message is too long for the socket.
    pub fn send(&self, message: &impl Serialize, descriptor: Option<BorrowedFd>) -> io::Result<()> {
        let json = serde_json::to_vec(message)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if descriptor.is_some() {
            control.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
        }
        let send = || rustix::net::sendmsg(self, &[IoSlice::new(&json)], &mut control, SendFlags::NOSIGNAL);
        Ok(rustix::io::retry_on_intr(send).map(drop)?)
    }

    /// Receives a message. The kernel discards any descriptor that it carries.
    ///
    /// # Errors
    /// Fails with `UnexpectedEof` at the end of the conversation, and with `InvalidData` if the message is not a `T`.
    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<T> {
        self.receive_into(&mut RecvAncillaryBuffer::default())
    }

    /// Like [`Channel::receive`], for a message from a trusted process. A descriptor is also absent if this process has
    /// no free number for it.
    ///
    /// # Errors
    /// Fails like [`Channel::receive`].
    pub fn receive_with_descriptor<T: DeserializeOwned>(&self) -> io::Result<(T, Option<OwnedFd>)> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let message = self.receive_into(&mut control)?;
        let descriptor = control.drain().find_map(|part| match part {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        Ok((message, descriptor))
    }

    fn receive_into<T: DeserializeOwned>(&self, control: &mut RecvAncillaryBuffer) -> io::Result<T> {
        let measure = || rustix::net::recv(self, &mut [0_u8; 1][..], RecvFlags::PEEK | RecvFlags::TRUNC);
        let (_, length) = rustix::io::retry_on_intr(measure)?;
        if length == 0 {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the other process has closed the connection",
            ));
        }

        // A longer message is cut off, and so does not parse.
        let mut json = vec![0; length.min(MESSAGE_BYTES_MAX)];
        let receive = || {
            rustix::net::recvmsg(self, &mut [IoSliceMut::new(&mut json)], control, RecvFlags::CMSG_CLOEXEC)
        };
        rustix::io::retry_on_intr(receive)?;
        // The parser's error could quote a secret.
        serde_json::from_slice(&json).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidData, "the other process has sent an unknown message")
        })
    }

    /// Waits for a message or for the end of the conversation, and returns whether either has come.
    #[must_use]
    pub fn wait(&self, timeout: Duration) -> bool {
        let timeout = Timespec::try_from(timeout).ok();
        let poll = || rustix::event::poll(&mut [PollFd::new(self, PollFlags::IN)], timeout.as_ref());
        rustix::io::retry_on_intr(poll) != Ok(0)
    }

    /// Ends the conversation in this direction. The other end can still reply.
    pub fn finish(&self) {
        // This fails only if the other end has gone already.
        let _ = rustix::net::shutdown(self, Shutdown::Write);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_descriptor_arrives_only_where_it_is_expected() {
        let (sender, receiver) = Channel::pair().unwrap();
        for is_expected in [true, false] {
            let (kept, sent) = Channel::pair().unwrap();
            sender.send(&7, Some(sent.as_fd())).unwrap();
            drop(sent);
            if is_expected {
                let (number, descriptor) = receiver.receive_with_descriptor::<u32>().unwrap();
                Channel::from(descriptor.unwrap()).send(&number, None).unwrap();
                assert_eq!(kept.receive::<u32>().unwrap(), 7);
            } else {
                assert_eq!(receiver.receive::<u32>().unwrap(), 7);
            }
            assert_eq!(kept.receive::<u32>().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        }
    }

    #[test]
    fn a_long_message_fails_and_leaves_the_next_one_intact() {
        let (sender, receiver) = Channel::pair().unwrap();
        sender.send(&"x".repeat(MESSAGE_BYTES_MAX), None).unwrap();
        assert_eq!(receiver.receive::<String>().unwrap_err().kind(), io::ErrorKind::InvalidData);
        sender.send(&"short", None).unwrap();
        assert_eq!(receiver.receive::<String>().unwrap(), "short");
    }
}
