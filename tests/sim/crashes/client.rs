//! A client that sends pipelines of the model's commands, and records their replies in the history.

use std::collections::VecDeque;

use driver::sim::{Net, Read};

use super::commands::Commands;
use super::history::{Operation, Outcome};
use super::model::{Command, Reply, State};
use crate::resp;

pub struct Client {
    pub link: usize,
    /// Maximum number of operations without a reply.
    depth: usize,
    /// The number of OOM errors that have arrived.
    pub oom_errors: u64,
    unsent: Vec<u8>,
    received: Vec<u8>,
    /// The operations without a reply: their index in the history, and their outstanding requests.
    pending: VecDeque<(usize, usize)>,
}

impl Client {
    pub fn connect(net: &mut Net, depth: usize) -> Self {
        let link = net.connect().expect("the node listens");
        Self {
            oom_errors: 0,
            link,
            depth,
            unsent: Vec::new(),
            received: Vec::new(),
            pending: VecDeque::new(),
        }
    }

    pub fn waits(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The number of operations that the client may send now.
    pub fn room(&self) -> usize {
        self.depth - self.pending.len()
    }

    pub fn has_io(&self, net: &Net) -> bool {
        net.is_readable(self.link) || !self.unsent.is_empty() && net.room(self.link) > 0
    }

    pub fn send(
        &mut self,
        command: Command,
        commands: &Commands,
        step: u64,
        history: &mut Vec<Operation>,
    ) {
        self.pending.push_back((history.len(), commands.encode(&command, &mut self.unsent)));
        history.push(Operation { client: self.link, command, sent: step, outcome: None });
    }

    /// Writes what fits, and reads what has arrived.
    pub fn transfer(
        &mut self,
        net: &mut Net,
        step: u64,
        history: &mut [Operation],
    ) -> Result<(), String> {
        let written = net.write(self.link, &self.unsent);
        self.unsent.drain(..written);
        if net.read(self.link, usize::MAX, &mut self.received) != Read::Open {
            return Err(format!("the node has closed client {}", self.link));
        }
        while let Some((value, len)) = resp::parse(&self.received) {
            self.received.drain(..len);
            let reply = Reply::from(&value);
            let is_out_of_memory = matches!(&reply, Reply::Status(it) if it.contains("OOM") || it.contains("EXECABORT"));
            self.oom_errors += u64::from(matches!(&reply, Reply::Status(it) if it.contains("OOM")));
            match self.pending.pop_front() {
                Some((index, 1)) if is_out_of_memory => {
                    let reply = Command::Rejected.apply(&mut State::default());
                    history[index].command = Command::Rejected;
                    history[index].outcome = Some(Outcome { reply, step, time: net.now().mono });
                }
                Some((index, 1)) => {
                    let is_drain = matches!(history[index].command, Command::Drain(_));
                    let reply = if is_drain { reply.drained() } else { reply };
                    history[index].outcome = Some(Outcome { reply, step, time: net.now().mono });
                }
                Some((index, left))
                    if is_out_of_memory
                        || matches!(&reply, Reply::Status(it) if it == "OK" || it == "QUEUED") =>
                {
                    self.pending.push_front((index, left - 1));
                }
                _ => return Err(format!("client {} did not expect {reply:?}", self.link)),
            }
        }
        Ok(())
    }
}
