//! Runs response scripts. They run to their end at once, since a response head cannot wait.

use std::rc::Rc;
use std::sync::Arc;

use base::time::Now;
use routing::identity::Pairs;
use store::tap::printable;

use super::calls::{Arguments, CallError, EditBudget, Host, Returned};
use super::edits::read_for_script;
use super::execution::{Allowance, CommandDenial, Execution};
use super::log::LogBudget;
use super::runtime::{FailedRun, ScriptRuntime};
use super::state::RequestScripts;
use super::{COOKIE_VARIABLE, Lua, listings};
use crate::HttpProxy;
use crate::body_stream::Source;
use crate::cache::Lines;
use crate::error::ProxyError;
use crate::error_response;
use crate::exchange::{Exchange, ExchangeId};
use crate::filter::{FilterPlan, Filtering, Origin, ResponseContext, remove_lines};
use crate::responder::Responder;
use crate::rule_phases::PhaseContext;
use crate::scripting::{ScriptFunction, ScriptSource};

/// The response scripts that are due for one request. Its buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct ResponseScripts {
    /// The number of the rule's Lua filters that the request has passed or got its response from.
    /// Only their response scripts run.
    reached: usize,
    /// The request's variables. `None` if no script is due.
    scripts: Option<Rc<RequestScripts>>,
    /// The values of each filter's [`Lua::saved_variables`] that the request has.
    saved: Pairs,
    /// The seed of `math.random`.
    seed: u64,
    /// Whether a script has failed, and the error has yet to replace the response.
    has_failed: bool,
}

/// A response script of a rule that the request has left.
pub(super) struct CarriedScript {
    lua: Arc<Lua>,
    /// The values of [`Lua::saved_variables`] that the request had in that rule.
    saved: Pairs,
}

/// The functions of a response script.
struct ResponseHost<'a, 'r> {
    cx: &'a mut ResponseContext<'r>,
    lua: &'a Lua,
    scripts: &'a RequestScripts,
    saved: &'a Pairs,
    budget: EditBudget,
    lines: &'a mut LogBudget,
    now: Now,
}

impl ResponseScripts {
    pub(in crate::filter) fn reset(&mut self) {
        self.reached = 0;
        self.scripts = None;
        self.saved.clear();
        self.has_failed = false;
    }

    /// Records that the request has reached a filter, and saves the variables that its response
    /// script names.
    pub(super) fn reach(
        &mut self,
        lua: &Lua,
        scripts: Rc<RequestScripts>,
        cx: &mut PhaseContext<'_>,
    ) {
        self.reached += 1;
        if lua.response.is_none() {
            return;
        }

        // A filter that the request reaches again runs its response script once.
        scripts.carried.borrow_mut().retain(|carried| !carried.lua.has_same_response_script(lua));
        self.scripts = Some(scripts);
        self.seed = cx.random.next();

        if lua.saved_variables.is_empty() {
            return;
        }
        let mut value = std::mem::take(&mut cx.scratch.text);
        let request = cx.client_request();
        for (name, variable) in &lua.saved_variables {
            if read_for_script(variable, &request, &mut value) {
                self.saved.push(name.as_bytes(), &value);
            }
            value.clear();
        }
        cx.scratch.text = value;
    }

    /// Makes the response scripts of the request's earlier rules due, if it has any.
    pub(crate) fn inherit(&mut self, cx: &mut PhaseContext<'_>) {
        let held = &mut cx.exchange.holdings.scripts;
        if held.get().is_some_and(|scripts| !scripts.carried.borrow().is_empty()) {
            self.scripts = Some(held.share());
            self.seed = cx.random.next();
        }
    }

    /// Whether a response script has failed, so that the caller must replace the response.
    #[inline]
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }
}

impl FilterPlan {
    /// Runs the response scripts that are due, once. Check [`ResponseScripts::has_failed`] afterwards.
    #[inline]
    pub(in crate::filter) fn run_response_scripts(&self, cx: &mut ResponseContext<'_>, now: Now) {
        let Some(scripts) = cx.state.scripts.scripts.take() else { return };
        let Some(mut runtime) = cx.services.scripts.take() else { return };

        let own_saved = std::mem::take(&mut cx.state.scripts.saved);
        let mut lines = std::mem::take(&mut runtime.script_lines);
        let carried = scripts.carried.borrow();
        let earlier = carried.iter().map(|script| (&script.lua, &script.saved));
        let own = self.lua_filters().take(cx.state.scripts.reached).map(|lua| (lua, &own_saved));

        for (lua, saved) in earlier.chain(own) {
            let Some(source) = &lua.response else { continue };
            let mut host = ResponseHost {
                cx: &mut *cx,
                lua,
                scripts: &scripts,
                saved,
                budget: EditBudget::default(),
                lines: &mut lines,
                now,
            };

            if let Err(failed) = runtime.run_response(source, &mut host) {
                scripts.set_failure(runtime.report(&failed, now.mono));
                cx.state.scripts.has_failed = true;
                break;
            }
        }

        runtime.script_lines = lines;
        cx.state.scripts.saved = own_saved;
        cx.services.scripts = Some(runtime);
    }
}

impl ScriptRuntime {
    fn run_response<'a>(
        &mut self,
        source: &ScriptSource,
        host: &mut ResponseHost<'a, '_>,
    ) -> Result<(), FailedRun<'a>> {
        let lua = host.lua;
        let failed = |line, error| FailedRun { rule: &lua.rule, script: "response", line, error };

        let seed = host.cx.state.scripts.seed;
        let mut execution = Execution::begin(&self.pool, source, seed, lua.response_limits)
            .map_err(|it| failed(0, it))?;
        let allowance = Allowance { may_pause: false, commands: Err(CommandDenial::CannotWait) };

        let Err(error) = execution.resume(&lua.rule, host, allowance, &mut self.text) else {
            execution.finish();
            return Ok(());
        };
        Err(failed(execution.fail(), error))
    }
}

impl Host for ResponseHost<'_, '_> {
    fn call(
        &mut self,
        function: ScriptFunction,
        arguments: Arguments<'_>,
        text: &mut Vec<u8>,
    ) -> Result<Returned, CallError> {
        let (name, value) = match function {
            ScriptFunction::Get => return self.request_variable(arguments.one()?, text),
            ScriptFunction::ResponseGet => {
                return match arguments.name_and_value()? {
                    (name, Some(position)) => self.header_line(name, position, text),
                    (name, None) => self.header_or_var(name, text),
                };
            }
            ScriptFunction::Cookie => {
                self.request_variable(COOKIE_VARIABLE.as_bytes(), text)?;
                return listings::cookie(arguments, text);
            }
            ScriptFunction::Cookies => {
                arguments.none()?;
                self.request_variable(COOKIE_VARIABLE.as_bytes(), text)?;
                return Ok(listings::cookies(text));
            }
            ScriptFunction::Log => {
                self.lines.write(&self.lua.rule, arguments.one()?, self.now.mono);
                return Ok(Returned::Nil);
            }
            ScriptFunction::ResponseHeaders => return arguments.none().map(|()| self.headers()),
            ScriptFunction::ResponseStatus => return Ok(Returned::Integer(self.cx.status.into())),
            ScriptFunction::Time => {
                arguments.none()?;
                return Ok(Returned::Integer(self.now.unix_seconds() as i64));
            }
            ScriptFunction::SignedText => return Ok(Returned::Nil),
            ScriptFunction::SetVar => {
                return self.scripts.set_var(arguments).map(|()| Returned::Nil);
            }
            ScriptFunction::ResponseAddHeader => return self.add_header(arguments),
            ScriptFunction::ResponseSetHeader => arguments.name_and_value()?,
            ScriptFunction::ResponseRemoveHeader => (arguments.one()?, None),
            _ => return Err(CallError::OtherScript("request")),
        };

        self.cx.state.response.change(self.budget.header(name, value)?);
        Ok(Returned::Nil)
    }
}

impl ResponseHost<'_, '_> {
    fn add_header(&mut self, arguments: Arguments<'_>) -> Result<Returned, CallError> {
        let (name, value) = arguments.name_and_value()?;
        let header = self.budget.header(name, value)?;

        if let Some(value) = header.value {
            self.cx.state.response.add(header.name, value);
        }
        Ok(Returned::Nil)
    }

    /// Implements `res.headers`, with the lines that `res.get` finds.
    fn headers(&self) -> Returned {
        let line_names = |lines| Lines::iter(lines).map(|(name, _)| name);
        let mut names: Vec<&[u8]> = match self.cx.origin {
            Origin::Backend(fields, bytes) => fields.iter().map(|it| it.name.of(bytes)).collect(),
            Origin::Cache(lines) => line_names(lines).collect(),
            Origin::Filter | Origin::Proxy => Vec::new(),
        };
        names.extend(line_names(Lines(self.cx.state.response.added())));

        names.sort_by_cached_key(|name| name.to_ascii_lowercase());
        names.dedup_by(|one, other| one.eq_ignore_ascii_case(other));

        let lines_of = |name| self.cx.headers(name).map(move |value| (name, value));
        listings::headers(names.into_iter().flat_map(lines_of))
    }

    /// Implements `req.get`.
    fn request_variable(&self, name: &[u8], text: &mut Vec<u8>) -> Result<Returned, CallError> {
        let exists = if let Some(name) = name.strip_prefix(b"var:") {
            self.scripts.read_var(name, |value| text.extend_from_slice(value))
        } else if self.lua.saved_variables.iter().any(|(own, _)| own.as_bytes() == name) {
            let saved = self.saved.iter().find(|(own, _)| *own == name);
            saved.map(|(_, value)| text.extend_from_slice(value)).is_some()
        } else {
            return Err(CallError::UnsavedVariable(printable(name)));
        };

        Ok(if exists { Returned::Text } else { Returned::Nil })
    }

    /// Implements `res.get` with a position, for headers such as `Set-Cookie` that cannot be joined.
    fn header_line(
        &self,
        name: &[u8],
        position: &[u8],
        text: &mut Vec<u8>,
    ) -> Result<Returned, CallError> {
        let position = str::from_utf8(position).ok().and_then(|it| it.parse::<usize>().ok());
        let index = position.and_then(|it| it.checked_sub(1)).ok_or(CallError::InvalidPosition)?;

        let name = name.strip_prefix(b"header:").unwrap_or(name);
        let Some(value) = self.cx.headers(name).nth(index) else { return Ok(Returned::Nil) };
        text.extend_from_slice(value);
        Ok(Returned::Text)
    }

    /// Implements `res.get`, which takes `NAME` or `header:NAME` for a header, and `var:NAME`.
    fn header_or_var(&self, name: &[u8], text: &mut Vec<u8>) -> Result<Returned, CallError> {
        if name.starts_with(b"var:") {
            return self.request_variable(name, text);
        }

        let mut returned = Returned::Nil;
        for value in self.cx.headers(name.strip_prefix(b"header:").unwrap_or(name)) {
            if matches!(returned, Returned::Text) {
                text.extend_from_slice(b", ");
            }
            text.extend_from_slice(value);
            returned = Returned::Text;
        }
        Ok(returned)
    }
}

impl Exchange {
    /// Keeps the response scripts that are due for the response of the request's next rule.
    pub(crate) fn carry_response_scripts(&self) {
        let Some(scripts) = self.holdings.scripts.get() else { return };
        let Some(Filtering { plan, state, .. }) = self.routing.filters.as_deref() else { return };

        let reached = plan.lua_filters().take(state.scripts.reached);
        let due = reached.filter(|lua| lua.response.is_some());
        let carry =
            |lua: &Arc<Lua>| CarriedScript { lua: lua.clone(), saved: state.scripts.saved.clone() };
        scripts.carried.borrow_mut().extend(due.map(carry));
    }

    /// Whether a response script has failed, so that [`Responder::write_script_failure`] is due.
    #[inline]
    pub(crate) fn has_failed_response_script(&self) -> bool {
        self.routing.filters.as_ref().is_some_and(|filters| filters.state.scripts.has_failed)
    }
}

impl Responder<'_> {
    /// Writes an error in place of the response for which a script has failed.
    #[cold]
    pub(crate) fn write_script_failure(&mut self) {
        let error = ProxyError::LuaError;
        let exchange = &mut *self.exchange;
        let Some(filtering) = &mut exchange.routing.filters else { return };

        filtering.state.scripts.has_failed = false;
        let headers = &mut filtering.state.response;
        headers.clear();
        headers.add("Content-Type", b"application/problem+json");
        headers.add("Cache-Control", b"no-store");
        remove_lines(&mut exchange.response.extra_headers, 0, 0, |name| {
            name.eq_ignore_ascii_case(b"content-range") || name.eq_ignore_ascii_case(b"location")
        });

        exchange.response.status = error.status();
        // An earlier error stays the cause, since the connection may have to close because of it.
        if exchange.response.error.is_none() {
            exchange.response.error = Some(error);
            self.services.scripts.iter().for_each(|runtime| runtime.causes.add(error));
        }

        let body = error_response::problem(error, exchange.request.id_text());
        self.write_filter_response(Some(Source::whole(body.into())));
    }
}

impl HttpProxy {
    /// Runs the response scripts for a head that cannot be replaced once it is being forwarded: that
    /// of a protocol switch or of a gRPC call. `scratch.fields` points into `bytes`.
    pub(crate) fn run_early_response_scripts(
        &mut self,
        id: ExchangeId,
        status: u16,
        bytes: &[u8],
    ) -> Result<(), ProxyError> {
        let filtering = self.exchanges.get(id).and_then(|it| it.routing.filters.as_deref_mut());
        let Some(Filtering { plan, state, .. }) = filtering else { return Ok(()) };

        let origin = Origin::Backend(&self.scratch.fields, bytes);
        let services = &mut self.filters.services;
        let mut cx = ResponseContext { status, origin, length: None, state, services };
        plan.run_response_scripts(&mut cx, self.now);

        if std::mem::take(&mut cx.state.scripts.has_failed) {
            cx.state.response.clear();
            return Err(ProxyError::LuaError);
        }
        Ok(())
    }
}
