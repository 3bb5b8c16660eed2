//! The messages between the old and the new process of an upgrade. Different releases exchange
//! them, so they may only gain optional fields and new variants.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};

/// Environment variable with the old process's PID. If set, standard input is the upgrade channel.
pub(crate) const PARENT_VARIABLE: &str = "CORELANE_UPGRADE_FROM";
const MAX_MESSAGE_BYTES: usize = 128 << 10;

/// A listening socket that is passed to the new process in an upgrade.
#[derive(Clone, Debug)]
pub(crate) struct SharedSocket {
    /// The command-line flag that opened the socket. If the flag has port 0, the new process finds
    /// the socket by this label instead of by address.
    pub(crate) label: String,
    pub(crate) fd: Arc<OwnedFd>,
}

impl SharedSocket {
    pub(crate) const PEER: &str = "--peer";
    pub(crate) const UNIX: &str = "--resp-socket";
    /// A UDP socket of a QUIC port. It has its own message, since earlier releases would take it for
    /// a TCP listener.
    pub(crate) const QUIC: &str = "quic";
    /// The memfd that numbers the processes of the QUIC ports. It has its own message, too.
    pub(crate) const QUIC_SUCCESSION: &str = "quic succession";
}

/// The reason for starting a new process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Purpose {
    /// The new process only validates its flags and configuration, and then exits.
    Check,
    Upgrade,
    /// Run the previous binary because the new one has failed.
    Rollback,
}

/// The state that the old process passes to the new one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Offer {
    pub(super) purpose: Purpose,
    /// The path of the installed binary, for later upgrades.
    pub(super) program: PathBuf,
    pub(super) has_journal: bool,
    /// The hash seed of the keys, on which SCAN cursors depend.
    pub(super) seed: u64,
    /// Whether the node's routes may lead to service mesh instances, which the new process must
    /// then learn before it serves.
    pub(super) has_mesh: bool,
    /// The settings changed with CONFIG SET.
    #[serde(default)]
    pub(super) settings: super::settings::Values,
    /// The original values from flags and files that `settings` have overridden.
    #[serde(default)]
    pub(super) replaced_settings: super::settings::Values,
    /// The endpoints that fail their health checks; `None` if there are too many for one message.
    #[serde(default)]
    pub(super) failing_endpoints: Option<Vec<String>>,
    /// The position at which the old process has closed its journal, for a new one that follows it.
    #[serde(default)]
    pub(super) journal_end: Option<u64>,
    /// The arguments with which the process is started, unless it gets those of this one.
    #[serde(skip)]
    pub(super) arguments: Option<Vec<String>>,
}

/// Asks the new process to load the keys while the old one serves.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PreloadRequest {
    pub(super) data_dir: PathBuf,
    /// `lfu-log-factor` and `lfu-decay-time`, if the eviction policy counts the uses of keys.
    pub(super) lfu: Option<(u32, u32)>,
    /// The limits of the compact encodings that differ from their defaults.
    #[serde(default)]
    pub(super) packing: super::settings::Values,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub(super) enum Message {
    /// Passes a listening socket to the new process.
    Listener {
        label: String,
    },
    /// Passes the next UDP socket of a QUIC port.
    Quic,
    /// Passes the memfd with the number of the process that takes new QUIC connections.
    QuicSuccession,
    /// Passes a memfd with the keys of one shard to the new process.
    Keys,
    /// Passes a memfd with the rate limit quota usage recorded during the upgrade to the new
    /// process.
    Quotas,
    /// Passes a memfd with the public keys of token issuers to the new process.
    IssuerKeys,
    /// Passes a memfd in which the old process counts the URLs that its last requests invalidate.
    Invalidations,
    /// Passes a memfd with the idle times and counters of the keys.
    EvictionState,
    /// Passes a socket over which one shard of the old process sends the commands of Lua filters.
    Filters,
    /// Passes the socket over which the old process sends the tasks of Enqueue filters.
    Tasks,
    /// The old process's final message, which carries its state and starts the new process.
    Start(Offer),
    /// The old process's first message, if the check has shown that the new one understands it.
    Preload(PreloadRequest),
    /// The new process has loaded the keys, and follows the journal until the next message.
    #[serde(rename_all = "camelCase")]
    Preloaded {
        /// `false` if the journal grows faster than the new process reads it.
        has_caught_up: bool,
    },
    /// The new process has accepted flags and configuration.
    #[serde(rename_all = "camelCase")]
    Checked {
        /// Whether the new binary understands [`Self::Preload`].
        #[serde(default)]
        can_preload: bool,
    },
    /// The new process accepts connections.
    Ready {
        pid: u32,
    },
    Failed {
        reason: String,
    },
    #[serde(other)]
    Unknown,
}

/// One end of a Unix socket pair of type `SOCK_SEQPACKET`.
#[derive(Debug)]
pub(super) struct Channel(pub(super) OwnedFd);

impl Channel {
    pub(super) fn send(&self, message: &Message, fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if fd.is_some() {
            control.push(SendAncillaryMessage::ScmRights(fd.as_slice()));
        }
        let data = [IoSlice::new(&bytes)];
        retry_on_intr(|| sendmsg(&self.0, &data, &mut control, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    /// Waits up to `timeout` for a message or the end of the channel, and returns whether one came.
    pub(super) fn poll(&self, timeout: Duration) -> bool {
        let timeout = Timespec::try_from(timeout).unwrap_or_default();
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&timeout))
            .is_ok_and(|count| count > 0)
    }

    /// Waits for a message. Fails with `UnexpectedEof` if the other end is closed.
    pub(super) fn receive(&self) -> io::Result<(Message, Option<OwnedFd>)> {
        let mut bytes = vec![0; MAX_MESSAGE_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        // Commands of jobs must not inherit the descriptors.
        let flags = RecvFlags::CMSG_CLOEXEC;
        let received = retry_on_intr(|| {
            recvmsg(&self.0, &mut [IoSliceMut::new(&mut bytes)], &mut control, flags)
        })?;
        if received.bytes == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let fd = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });
        Ok((serde_json::from_slice(&bytes[..received.bytes])?, fd))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_other_releases_are_understood() {
        let read = |text: &str| serde_json::from_str::<Message>(text).unwrap();
        let start = r#"{"type": "start", "purpose": "check", "program": "/usr/bin/corelane",
            "hasJournal": true, "seed": 18446744073709551615, "hasMesh": false, "later": 1}"#;
        assert!(matches!(read(start), Message::Start(Offer { seed: u64::MAX, .. })));
        assert!(matches!(read(r#"{"type": "ready", "pid": 7}"#), Message::Ready { pid: 7 }));
        assert!(matches!(read(r#"{"type": "checked"}"#), Message::Checked { can_preload: false }));
        assert!(matches!(read(r#"{"type": "later", "field": 1}"#), Message::Unknown));
    }
}
