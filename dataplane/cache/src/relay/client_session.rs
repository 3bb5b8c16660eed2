//! Follows the state that a relayed client's commands leave on the primary, as far as reads on the
//! replica depend on it. No I/O.

use shards::command::{Args, CommandSpec, Flags, Group, RelayRoute, lookup, resolve};

/// Maximum total size of the commands that the replica's session must repeat.
const MAX_SETUP_BYTES: usize = 4 << 10;

/// How the relay treats a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// A command that has one reply.
    Command,
    /// A command for the primary whose success [`ClientSession`] assumes.
    SessionChange,
    /// A command that may not have exactly one reply, or that leaves state which the replica would
    /// lack.
    Opaque,
}

/// The state of a relayed client's session after the requests that have been passed on.
#[derive(Default)]
pub(super) struct ClientSession {
    /// The AUTH, HELLO, SELECT and READONLY requests that give another connection the same state.
    pub(super) setup: Vec<Vec<u8>>,
    pub(super) is_readonly: bool,
    is_in_multi: bool,
    is_watching: bool,
}

/// The command of a request, if the name is known.
pub(super) fn command_of(args: &Args<'_>) -> Option<&'static CommandSpec> {
    lookup(args.get(0)?).map(|spec| resolve(spec, args))
}

/// Whether a command may change keys.
pub(super) fn may_write(spec: &CommandSpec) -> bool {
    spec.flags.has(Flags::WRITE)
        || spec.name == "exec"
        || spec.group == Group::Scripting && !spec.flags.has(Flags::READONLY)
}

impl ClientSession {
    /// Whether the client's next request, a call of `spec`, is a read that the replica may serve.
    pub(super) fn is_replica_read(&self, spec: &CommandSpec) -> bool {
        self.is_readonly
            && !self.is_in_multi
            && !self.is_watching
            && spec.relay_route == RelayRoute::Read
    }

    /// Records that `request`, a call of `spec`, goes to the primary.
    pub(super) fn follow(&mut self, spec: &CommandSpec, request: &[u8]) -> RequestKind {
        match spec.name {
            "auth" | "hello" | "select" | "readonly" | "readwrite" if self.is_in_multi => {
                return RequestKind::Opaque;
            }
            "auth" | "hello" | "select" | "readonly" => {
                self.is_readonly |= spec.name == "readonly";
                // A login keeps its place, since the commands after it depend on it.
                self.setup.retain(|it| it != request || matches!(spec.name, "auth" | "hello"));
                self.setup.push(request.to_vec());
                if self.setup.iter().map(Vec::len).sum::<usize>() > MAX_SETUP_BYTES {
                    return RequestKind::Opaque;
                }
            }
            "readwrite" => self.is_readonly = false,
            "discard" if self.is_in_multi => (self.is_in_multi, self.is_watching) = (false, false),
            "unwatch" if self.is_watching && !self.is_in_multi => self.is_watching = false,
            name => {
                // An EXEC that fails ends the transaction, too.
                let is_ended = name == "exec" && self.is_in_multi;
                self.is_in_multi = !is_ended && (self.is_in_multi || name == "multi");
                self.is_watching = !is_ended && (self.is_watching || name == "watch");
                return match spec.relay_route {
                    RelayRoute::Read | RelayRoute::Primary => RequestKind::Command,
                    RelayRoute::Opaque => RequestKind::Opaque,
                };
            }
        }
        RequestKind::SessionChange
    }
}
