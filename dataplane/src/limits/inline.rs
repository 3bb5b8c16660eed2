//! A limit service without a thread, links or a quota file, for nodes that run in virtual time.
//!
//! It has the real router, rings and coordinators. The caller carries the frames between the nodes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use driver::Waker;
use limit::managed::{Coordinator, CoordinatorSetup, Mail, MalformedFrame, Peer, Router};
use shards::link::MemberId;
use shards::time::Nanos;

use super::engine::{Engine, RETRY_INTERVAL};
use super::mailbox::Mailbox;
use super::port::LimitPort;
use crate::channel::ring::ring;

/// The limit service of one member of a fixed cluster. The caller runs its turns.
pub struct InlineLimitService {
    router: Router,
    mailbox: Mailbox,
    me: MemberId,
    members: Vec<MemberId>,
    is_woken: Arc<AtomicBool>,
}

impl InlineLimitService {
    /// Creates the service of the node `me` among the sorted `members`, and a port for each shard.
    pub fn new(
        setup: CoordinatorSetup,
        me: MemberId,
        members: Vec<MemberId>,
    ) -> (Self, Vec<LimitPort>) {
        let shards = usize::from(setup.partition.shards());
        let mut mailboxes = Mailbox::connect(shards + 1);
        let (mailbox, is_woken) = (mailboxes.remove(shards), Arc::<AtomicBool>::default());
        // There is no admin API, and nobody adopts the engine of a shard that stops.
        let connect = |(coordinator, mailbox)| {
            let successor = (mpsc::channel().0, Waker::simulated(is_woken.clone()));
            LimitPort::new(Engine { coordinator, mailbox }, ring(1).1, successor)
        };
        let ports = Coordinator::for_node(setup).into_iter().zip(mailboxes).map(connect).collect();
        (Self { router: Router::new(setup.partition), mailbox, me, members, is_woken }, ports)
    }

    /// Whether a shard has woken the service since its last turn.
    pub fn is_woken(&self) -> bool {
        self.is_woken.load(Ordering::Relaxed)
    }

    /// Routes complete frames of another member. A turn must follow.
    ///
    /// # Errors
    /// If a frame is malformed.
    pub fn receive(
        &mut self,
        from: MemberId,
        frames: &[u8],
        now: Nanos,
    ) -> Result<(), MalformedFrame> {
        self.router.receive(Peer::Member(from), frames, now).map(drop)
    }

    /// Handles the shards' mail and the timers, and passes the frames for other members to `send`.
    /// Returns when the next turn is due.
    pub fn turn(&mut self, now: Nanos, mut send: impl FnMut(MemberId, &[u8])) -> Option<Nanos> {
        let Self { router, mailbox, me, members, is_woken } = self;
        let mut forward = |mail: &Mail| {
            for (to, frames) in mail.streams() {
                if let Peer::Member(member) = to {
                    send(member, frames);
                }
            }
        };
        is_woken.store(false, Ordering::Relaxed);
        mailbox.unpark();
        mailbox.collect();
        mailbox.read(|shard, mail| {
            forward(mail);
            router.read_mail(shard, mail);
            true
        });
        router.set_members(*me, members, &[], now);
        router.tick(now);
        forward(&router.for_nodes);
        router.for_nodes.clear();
        router.changes.clear();
        mailbox.send(&mut router.outbox);
        mailbox.park(|| Waker::simulated(is_woken.clone()));
        let more_mail = (!mailbox.is_parked()).then_some(now);
        let retry = (!router.outbox.is_empty()).then_some(now.after(RETRY_INTERVAL));
        [router.next_tick(), more_mail, retry].into_iter().flatten().min()
    }
}
