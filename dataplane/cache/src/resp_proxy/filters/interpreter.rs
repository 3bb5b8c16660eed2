//! Implements the proxy's [`Interpreter`] with a Lua state and the shard's [`Calls`].

use std::cell::RefCell;
use std::rc::Rc;

use scripting::{
    CommandFailure, CommandKind, CommandSender, Interpreter, InterpreterFactory, ScriptEvent,
    ScriptFailure, ScriptFunction, ScriptLimits, ScriptSource, ScriptTable, ScriptValue,
};
use shards::reply::Reply;
use shards::script::filter::{
    self, FilterEngine, FilterEvent, FilterFailure, FilterLimits, HostFunction,
};

use super::calls::{CallId, Calls, NewCall, Origin};

/// The null of RESP3, which becomes nil. That of RESP2 would become false.
const NIL: &[u8] = b"_\r\n";

struct LuaInterpreter {
    engine: FilterEngine,
    calls: Rc<RefCell<Calls>>,
    /// The command that the script waits for.
    call: Option<CallId>,
}

pub(super) fn factory(calls: Rc<RefCell<Calls>>) -> InterpreterFactory {
    Box::new(move || {
        let functions = ScriptFunction::ALL.iter().map(|function| HostFunction {
            name: function.name(),
            parameters: function.parameters(),
        });
        let engine = FilterEngine::new(functions.collect())?;
        Some(Box::new(LuaInterpreter { engine, calls: calls.clone(), call: None }))
    })
}

/// Writes a map of RESP3, in which a name with several values has an array.
fn write_table(reply: &mut Reply, table: &ScriptTable) {
    reply.bytes.extend_from_slice(format!("%{}\r\n", table.len()).as_bytes());

    for (name, values) in table {
        reply.bulk(name);
        if values.len() != 1 {
            reply.array(values.len());
        }
        values.iter().for_each(|value| reply.bulk(value));
    }
}

impl Interpreter for LuaInterpreter {
    fn begin(&mut self, source: &ScriptSource, seed: u64, limits: ScriptLimits) {
        let ScriptLimits { max_steps, max_memory_bytes } = limits;
        let limits = FilterLimits { max_steps, max_memory_bytes };

        self.engine.begin(&source.digest, source.text.as_bytes(), seed, limits);
    }

    fn resume(&mut self) -> ScriptEvent {
        match self.engine.resume() {
            FilterEvent::Function(index) => ScriptEvent::Function(ScriptFunction::ALL[index]),
            FilterEvent::Command(kind) => ScriptEvent::Command(match kind {
                filter::CommandKind::Lookup => CommandKind::Lookup,
                filter::CommandKind::BlindWrite => CommandKind::BlindWrite,
                filter::CommandKind::Write => CommandKind::Write,
            }),
            FilterEvent::Pause => ScriptEvent::Pause,
            FilterEvent::Done => ScriptEvent::Done,
            FilterEvent::Failed => ScriptEvent::Failed,
        }
    }

    fn argument(&self, index: usize) -> Option<&[u8]> {
        self.engine.arguments().get(index)
    }

    fn charge_bytes(&mut self, len: usize) {
        self.engine.charge_bytes(len);
    }

    fn set_result(&mut self, value: ScriptValue<'_>) {
        let reply = self.engine.reply();
        match value {
            ScriptValue::Nil => reply.bytes.extend_from_slice(NIL),
            ScriptValue::Integer(number) => reply.integer(number),
            ScriptValue::Text(text) => reply.bulk(text),
            ScriptValue::Table(table) => write_table(reply, table),
            ScriptValue::Error(message) => reply.error(message.as_bytes()),
            ScriptValue::Encoded(bytes) => reply.bytes.extend_from_slice(bytes),
        }
    }

    fn send_command(&mut self, sender: CommandSender<'_>) {
        let origin = Origin::Script(sender.waiter);
        let new = NewCall { origin, user: sender.user.as_bytes(), deadline: sender.deadline };

        self.call = Some(self.calls.borrow_mut().open(new, self.engine.arguments().from(0)));
    }

    fn take_reply(&mut self) -> Option<Result<(), CommandFailure>> {
        let outcome = self.calls.borrow_mut().take(self.call?, self.engine.reply())?;
        self.call = None;
        Some(outcome)
    }

    fn encoded_reply(&mut self) -> &[u8] {
        &self.engine.reply().bytes
    }

    fn stop(&mut self) {
        if let Some(call) = self.call.take() {
            self.calls.borrow_mut().cancel(call);
        }
        self.engine.stop();
    }

    fn failure(&self) -> ScriptFailure {
        let FilterFailure { line, message } = self.engine.failure();
        ScriptFailure { line, message }
    }
}
