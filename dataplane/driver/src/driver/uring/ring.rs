//! Sets up the io_uring instance, submits requests and reaps completions.
//!
//! Unsafe because a request references memory and descriptors that must outlive it. The contract is
//! on [`Ring::push`], and `mod.rs` upholds it.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::AsRawFd;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{IoUring, Probe, cqueue, opcode, squeue};

use super::super::wait_retry::WaitRetry;
use super::super::{Gather, Wait};

/// Size of the submission queue. A full queue is submitted early.
const SUBMISSIONS: u32 = 1024;
/// Size of the completion queue. The kernel keeps any overflow in its own list.
const COMPLETIONS: u32 = 8192;

pub(super) struct Ring {
    ring: IoUring,
    /// How the next event loop iteration collects completions before it returns with any.
    pub(super) gather: Option<Gather>,
    retry: WaitRetry,
}

impl Ring {
    /// Creates a ring, and checks that the kernel has all required features.
    ///
    /// DEFER_TASKRUN saves 22 to 55 % of a request's CPU (no interrupt per completion). It needs
    /// Linux 6.1 and a single submitting thread.
    pub(super) fn new() -> io::Result<Self> {
        let ring = IoUring::builder()
            .setup_cqsize(COMPLETIONS)
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_submit_all()
            .dontfork()
            .build(SUBMISSIONS)?;
        let mut probe = Probe::new();
        ring.submitter().register_probe(&mut probe)?;
        let needed = [
            opcode::RecvMulti::CODE,
            opcode::Connect::CODE,
            opcode::Send::CODE,
            opcode::SendMsg::CODE,
            opcode::AsyncCancel::CODE,
            opcode::PollAdd::CODE,
            opcode::MsgRingData::CODE,
        ];
        let params = ring.params();
        if !needed.iter().all(|code| probe.is_supported(*code))
            || !params.is_feature_ext_arg()
            || !params.is_feature_nodrop()
        {
            return Err(rustix::io::Errno::INVAL.into());
        }
        let mut ring = Self { ring, gather: None, retry: WaitRetry::default() };
        // A sandbox may allow the setup and still forbid `io_uring_enter`.
        ring.turn(Wait::Poll, &mut Vec::new())?;
        Ok(ring)
    }

    pub(super) fn submitter(&self) -> io_uring::Submitter<'_> {
        self.ring.submitter()
    }

    /// The ring's file descriptor, to which other rings send messages.
    pub(super) fn number(&self) -> i32 {
        self.ring.as_raw_fd()
    }

    /// Queues a request.
    ///
    /// # Safety
    /// Whatever memory and descriptor `entry` names stays valid, and the memory unmoved
    /// and (for sends) unchanged, until the request's last completion has been reaped.
    #[inline]
    pub(super) unsafe fn push(&mut self, entry: &squeue::Entry) -> io::Result<()> {
        loop {
            // SAFETY: the caller's contract is the one of the queue.
            if unsafe { self.ring.submission().push(entry) }.is_ok() {
                return Ok(());
            }
            self.submit()?;
        }
    }

    /// Submits the queued entries without waiting.
    pub(super) fn submit(&mut self) -> io::Result<()> {
        self.retry.check(self.ring.submit())
    }

    /// Submits, waits for a completion, and moves all available completions to `into`.
    pub(super) fn turn(&mut self, wait: Wait, into: &mut Vec<cqueue::Entry>) -> io::Result<()> {
        if let Some(Gather { delay, events }) = self.gather.take().filter(|_| wait != Wait::Poll) {
            let result = self.wait_for(events, delay.0);
            self.retry.check(result)?;
            if !self.ring.completion().is_empty() {
                into.extend(self.ring.completion());
                return Ok(());
            }
        }
        let ready = !self.ring.completion().is_empty();
        let result = match wait {
            _ if ready => self.enter(0),
            Wait::Poll => self.enter(0),
            Wait::Forever => self.ring.submit_and_wait(1),
            Wait::AtMost(ns) => self.wait_for(1, ns),
        };
        if ready {
            self.retry.reset(); // a full completion queue gives EBUSY until it is drained
        }
        self.retry.check(result)?;
        into.extend(self.ring.completion());
        Ok(())
    }

    /// Submits, and waits at most `ns` for the given number of completions.
    fn wait_for(&mut self, completions: usize, ns: u64) -> io::Result<usize> {
        let span = Timespec::new().sec(ns / 1_000_000_000).nsec((ns % 1_000_000_000) as u32);
        self.ring.submitter().submit_with_args(completions, &SubmitArgs::new().timespec(&span))
    }

    /// Enters the ring without waiting, so that the kernel runs its deferred task work.
    fn enter(&mut self, want: u32) -> io::Result<usize> {
        const GETEVENTS: u32 = 1;
        let queued = self.ring.submission().len() as u32;
        // SAFETY: no signal mask or argument is passed; the callers that queued the entries
        // guarantee their validity.
        unsafe { self.ring.submitter().enter::<u8>(queued, want, GETEVENTS, None) }
    }
}
