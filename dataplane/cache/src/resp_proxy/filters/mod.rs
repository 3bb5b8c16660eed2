//! The Redis client of a shard's Lua filters.
//!
//! A command is planned like one of the proxy port, and then travels over an ordinary client
//! connection of its primary. So it meets the same ACL, journal and held replies as any other.
//!
//! ```text
//! script --> Calls --> Round --> a link without a socket --> this shard's Redis server
//!              |           \---> a relayed link ----------> another node
//!              \-- after an upgrade --> the new process's Calls
//! ```
//! Each command has its links to itself, so a slow one delays no other.

mod calls;
mod interpreter;
mod links;
mod upgrade;

use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use driver::{ConnKey, Driver, Event, Wait};
use scripting::{CommandFailure, InterpreterFactory, ScriptWaiter};
use shards::command::{Flags, lookup};
use shards::quota;
use shards::time::{Nanos, Now};

use super::link::RequestFailure;
use super::plan::Planner;
use super::routes::Routes;
use super::session::Session;
use crate::resp_server::RespServer;
use crate::shard::{Context, UpgradePhase};
use calls::{Call, CallId, Calls, Origin, Stage};
use links::{LinkFailure, LinkPool};
use upgrade::ProcessLinks;

/// Sends the commands of a shard's Lua filters, and of those of the previous process.
pub(crate) struct FilterClient {
    /// Shared with the interpreters, which add the commands and take their replies. They also run in
    /// pauses, so none may happen while this is borrowed.
    calls: Rc<RefCell<Calls>>,
    links: LinkPool,
    processes: ProcessLinks,
    /// The session that the planner needs. The permitted commands never change it.
    session: Session,
    /// When a call's deadline or retry is due next.
    next_timer: Option<Nanos>,
    /// The number of commands for this shard's Redis server in this event loop iteration.
    local_commands: u64,
}

impl FilterClient {
    pub(crate) fn new() -> Self {
        Self {
            calls: Rc::default(),
            links: LinkPool::default(),
            processes: ProcessLinks::default(),
            session: Session::authenticated(),
            next_timer: None,
            local_commands: 0,
        }
    }

    /// The factory of interpreters whose commands this client sends.
    pub(crate) fn interpreters(&self) -> InterpreterFactory {
        interpreter::factory(self.calls.clone())
    }

    /// Whether the client has a command or a connection. Otherwise the shard can skip it.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.links.next_check.is_some()
            || self.next_timer.is_some()
            || self.calls.borrow().has_work()
    }

    pub(crate) fn owns(&self, key: ConnKey) -> bool {
        self.links.has(key) || self.processes.has(key)
    }

    pub(crate) fn event<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey, event: Event) {
        let calls = &mut self.calls.borrow_mut();
        quota::without_pauses(|| {
            if self.processes.has(key) {
                self.processes.event(cx, calls, key, event);
            } else {
                self.links.event(cx, calls, key, event);
            }
        });
    }

    /// Sends new commands, and ends those that have their replies. The Redis server must run next.
    pub(crate) fn send<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        server: &mut RespServer,
    ) -> io::Result<()> {
        quota::without_pauses(|| self.advance_all(cx, server));
        self.local_commands += self.links.flush(cx, server, &self.calls)?;
        Ok(())
    }

    /// Takes the replies of this shard's Redis server, and ends their commands.
    pub(crate) fn receive<D: Driver>(&mut self, cx: &mut Context<'_, D>, server: &mut RespServer) {
        if server.has_socketless_events() {
            quota::without_pauses(|| self.advance_all(cx, server));
        }
    }

    fn advance_all<D: Driver>(&mut self, cx: &mut Context<'_, D>, server: &mut RespServer) {
        let shared = self.calls.clone();
        let calls = &mut shared.borrow_mut();
        let routes = Routes::of(cx);

        self.links.receive_local(cx, server, calls);
        self.links.close_expired(cx, calls, &routes);
        if self.next_timer.take_if(|at| *at <= cx.now.mono).is_some() {
            calls.wake_unfinished();
        }

        while let Some(id) = calls.next_runnable() {
            self.advance(cx, server, calls, id, &routes);
        }
        self.processes.flush(cx.driver);
    }

    /// Postpones the deadlines of all commands, which a long command has kept waiting for `delay`.
    pub(crate) fn postpone(&mut self, delay: Nanos) {
        for call in self.calls.borrow_mut().iter_mut() {
            call.deadline = call.deadline.after(delay);
        }
    }

    /// The next request whose command has ended.
    pub(crate) fn next_waiter(&mut self) -> Option<ScriptWaiter> {
        self.calls.borrow_mut().waiters.pop_front()
    }

    /// The number of commands that were passed to this shard's Redis server since the last call.
    #[inline]
    pub(crate) fn take_local_commands(&mut self) -> u64 {
        std::mem::take(&mut self.local_commands)
    }

    /// Shortens the shard's sleep time `wait` to the client's next work.
    pub(crate) fn wait(&self, wait: Wait, now: Now) -> Wait {
        if self.calls.borrow().has_work() || self.links.has_output() {
            return Wait::Poll;
        }

        match self.next_timer.into_iter().chain(self.links.next_check).min() {
            Some(at) if at <= now.mono => Wait::Poll,
            Some(at) => wait.at_most(at.since(now.mono).0),
            None => wait,
        }
    }

    /// Serves the commands that the previous process of an upgrade sends over `socket`.
    pub(crate) fn add_predecessor<D: Driver>(&mut self, cx: &mut Context<'_, D>, socket: OwnedFd) {
        self.processes.add_predecessor(cx, socket);
    }

    /// Sends all further commands over `socket` to the new process of an upgrade.
    pub(crate) fn set_successor<D: Driver>(&mut self, cx: &mut Context<'_, D>, socket: OwnedFd) {
        self.processes.set_successor(cx, socket);
        self.calls.borrow_mut().wake_unfinished();
    }

    /// Takes the next step of a call.
    fn advance<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        server: &mut RespServer,
        calls: &mut Calls,
        id: CallId,
        routes: &Routes,
    ) {
        let Some(call) = calls.get(id) else { return };
        let outcome = match call.stage {
            Stage::Ended(_) => return,
            Stage::Cancelled => Some(Err(CommandFailure::Unavailable)),
            Stage::Answered(outcome) => Some(outcome),
            _ if cx.now.mono >= call.deadline => Some(Err(CommandFailure::Unavailable)),
            Stage::Forwarded => None,
            Stage::New | Stage::Planned => self.run(cx, server, call, routes),
        };

        let Some(outcome) = outcome else {
            let next = call.retry_at.map_or(call.deadline, |at| at.min(call.deadline));
            self.next_timer = Some(self.next_timer.map_or(next, |at| at.min(next)));
            return;
        };

        self.links.release(cx, call);
        if let Origin::Predecessor { link, number } = call.origin {
            self.processes.reply(link, number, outcome.map(|()| &call.reply.bytes[..]));
        }
        calls.end(id, outcome);
    }

    /// Plans a call, and sends its requests until it has to wait. Returns its outcome, if it has one.
    fn run<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        server: &mut RespServer,
        call: &mut Call,
        routes: &Routes,
    ) -> Option<Result<(), CommandFailure>> {
        let now = cx.now.mono;
        // From this phase on the keys may be frozen or freed, and the routes outdated.
        let has_handed_over =
            cx.node[usize::from(cx.shard.id.0)].upgrade.phase() >= UpgradePhase::ReleaseCache;

        if call.stage == Stage::New && !has_handed_over {
            self.plan(call, routes);
        }

        while call.stage == Stage::Planned {
            match call.link_failure {
                Some(LinkFailure::Denied) => {
                    call.deny();
                    return Some(Ok(()));
                }
                Some(LinkFailure::ReplyTooLarge) => {
                    return Some(Err(CommandFailure::ReplyTooLarge));
                }
                Some(LinkFailure::Closed) | None => {}
            }
            if call.round.is_waiting() {
                return None;
            }

            let Ok(retry_at) = call.round.end_wave(routes.is_sharded(), now) else {
                return Some(Err(CommandFailure::ReplyTooLarge));
            };
            call.retry_at = retry_at.or(call.retry_at).filter(|at| *at > now);
            call.round
                .finish_commands(|merge, replies| merge.write(replies, routes, &mut call.reply));

            if call.round.is_empty() {
                return Some(call.outcome());
            }
            if has_handed_over {
                break;
            }
            if call.retry_at.is_some() {
                return None;
            }
            self.send_wave(cx, server, call, routes);
        }

        call.retry_at = None;
        if call.round.has_replies() {
            return Some(Err(CommandFailure::Unavailable)); // a part of the command has run here
        }

        let is_read =
            || lookup(call.command.as_args().at(0)).is_some_and(|it| it.flags.has(Flags::READONLY));
        let is_paused = cx.shard.pause.at(cx.now).is_some_and(|it| !it.writes_only || !is_read());
        if call.stage == Stage::Planned && is_paused {
            return Some(Err(CommandFailure::Unavailable)); // the new process would not hold it
        }
        self.processes.forward(call, now)
    }

    fn plan(&mut self, call: &mut Call, routes: &Routes) {
        let mut planner = Planner {
            session: &mut self.session,
            round: &mut call.round,
            routes,
            max_queued_bytes: 0,
            concurrency: None,
        };
        planner.plan(&call.command.as_args());
        call.stage = Stage::Planned;
    }

    fn send_wave<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        server: &mut RespServer,
        call: &mut Call,
        routes: &Routes,
    ) {
        let Call { id, round, user, links, .. } = call;
        round.send_wave(|index, dispatch, commands| {
            let Some(node) = routes.resolve(dispatch.target) else { return false };
            let Some(link) = self.links.acquire(cx, server, node, user, links) else {
                return false;
            };

            link.pipeline.send(commands, dispatch.replies, (*id, index));
            true
        });
    }
}

impl Calls {
    /// Records the outcome of the request at `index` of a call's round.
    fn complete(&mut self, id: CallId, index: usize, outcome: Result<&[u8], RequestFailure>) {
        if let Some(call) = self.get(id).filter(|call| call.stage == Stage::Planned) {
            call.round.complete(index, outcome);
            self.wake(id);
        }
    }
}
