//! The results of one request script, and the functions that produce them.

use std::sync::Arc;

use base::time::Now;
use http_codec::write::is_same_name;
use routing::config::is_framing_header;
use routing::config::template::Variable;
use routing::identity::Pairs;

use super::calls::{
    Arguments, CallError, EditBudget, Header, Host, Returned, UrlPart, push_encoded,
};
use super::listings;
use super::log::LogBudget;
use super::replay::{CallLog, LogAccess, Replayed};
use super::runtime::VariableNames;
use super::state::RequestScripts;
use super::{COOKIE_VARIABLE, EXACT_PATH, Lua};
use crate::body_stream::Source;
use crate::cache::Lines;
use crate::error::ProxyError;
use crate::filter::edits::push_query;
use crate::filter::rewrite::normalize;
use crate::filter::template::read_variable;
use crate::filter::{FilterState, HeaderEdits, Verdict};
use crate::scripting::{CommandKind, ScriptFunction};
use crate::views::{BackendRequest, ClientRequest};

/// What a script has decided about its request.
#[derive(Debug, Default)]
enum Decision {
    #[default]
    Continue,
    /// Routes the request again: to the rule with this name, or by its path if it is empty.
    Reroute(Vec<u8>),
    Respond {
        status: u16,
        body: Option<Arc<[u8]>>,
        headers: HeaderEdits,
    },
}

/// The forms of the path that a script has read, and by which it may have decided.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PathReads {
    /// The normal form, `path`.
    pub(super) path: bool,
    /// The client's spelling, `request.uri`.
    pub(super) uri: bool,
}

/// The state in which a run has begun, from which a trial run makes the same choices.
#[derive(Clone, Debug, Default)]
pub(super) struct RunStart {
    /// The seed of `math.random`.
    pub(super) seed: u64,
    pub(super) vars: Pairs,
}

/// The changes that one script has asked for. Its buffers are reused.
#[derive(Debug, Default)]
pub(super) struct ScriptEdits {
    pub(super) headers: HeaderEdits,
    /// The new path. Empty if it stays.
    path: Vec<u8>,
    /// The new query, if `has_query` is set. An empty one removes the query.
    query: Vec<u8>,
    has_query: bool,
    pub(super) has_set_vars: bool,
    pub(super) reads: PathReads,
    pub(super) start: RunStart,
    decision: Decision,
    budget: EditBudget,
}

/// The functions of a request script.
pub(super) struct RequestHost<'a> {
    pub(super) request: ClientRequest<'a>,
    /// The value of `path.exact`: the path of the real run, also in a trial run.
    pub(super) exact_path: &'a [u8],
    /// The body, if the filter has `readBody`.
    pub(super) body: Option<&'a [u8]>,
    pub(super) scripts: &'a RequestScripts,
    pub(super) edits: &'a mut ScriptEdits,
    pub(super) log: LogAccess<'a>,
    pub(super) variables: &'a mut VariableNames,
    /// The budget of `req.log`. A trial run has none.
    pub(super) lines: Option<&'a mut LogBudget>,
    pub(super) lua: &'a Lua,
    /// Whether the first command fails at once, because the cache is known to be unavailable.
    pub(super) skips_commands: bool,
    pub(super) now: Now,
}

impl HeaderEdits {
    pub(super) fn change(&mut self, header: Header<'_>) {
        match header.value {
            Some(value) => self.set(header.name, value),
            None => self.remove(header.name),
        }
    }
}

impl ScriptEdits {
    pub(super) fn clear(&mut self) {
        self.headers.clear();
        self.path.clear();
        self.query.clear();
        self.has_query = false;
        self.has_set_vars = false;
        self.reads = PathReads::default();
        self.decision = Decision::Continue;
        self.budget = EditBudget::default();
    }

    /// The header lines of `req.respond`, if the script has called it.
    pub(super) fn response_headers(&self) -> Option<&[u8]> {
        let Decision::Respond { headers, .. } = &self.decision else { return None };
        Some(headers.added())
    }

    /// The status of `req.respond`, if the script has called it.
    pub(super) fn response_status(&self) -> Option<u16> {
        let Decision::Respond { status, .. } = self.decision else { return None };
        Some(status)
    }

    /// Whether the script lets the request continue with its path.
    pub(super) fn lets_pass(&self) -> bool {
        matches!(self.decision, Decision::Continue) && self.path.is_empty()
    }

    pub(super) fn sets_path(&self) -> bool {
        !self.path.is_empty()
    }

    /// Whether both runs send the request to the same rule, and change the same parts of it. The
    /// values may differ, since they may be copies of the path.
    pub(super) fn has_same_course(&self, other: &Self) -> bool {
        let has_same_rule = match (&self.decision, &other.decision) {
            (Decision::Continue, Decision::Continue) => true,
            (Decision::Reroute(own), Decision::Reroute(other)) => own == other,
            _ => false,
        };

        has_same_rule
            && self.path.is_empty() == other.path.is_empty()
            && self.has_query == other.has_query
            && self.has_set_vars == other.has_set_vars
            && self.headers.removed_names().eq(other.headers.removed_names())
    }

    /// Applies the edits to the backend's view of a request, and returns the filter's verdict.
    pub(super) fn apply(
        &self,
        request: &ClientRequest<'_>,
        state: &mut FilterState,
        scratch: &mut [Vec<u8>; 2],
    ) -> Verdict {
        if let Decision::Respond { status, body, headers } = &self.decision {
            add_response_headers(&mut state.response, headers, body.is_some());
            return Verdict::Respond(*status, body.clone().map(Source::whole));
        }

        state.request.headers.extend(&self.headers);

        let changes_target = !self.path.is_empty() || self.has_query;
        if changes_target && let Err(error) = self.change_target(request, state, scratch) {
            return Verdict::Fail(error);
        }

        match &self.decision {
            Decision::Reroute(rule) => {
                state.reroute.rule.clone_from(rule);
                state.reroute.builds_query = self.has_query;
                Verdict::Reroute
            }
            _ if changes_target => Verdict::CheckPath,
            _ => Verdict::Continue,
        }
    }

    fn change_target(
        &self,
        request: &ClientRequest<'_>,
        state: &mut FilterState,
        scratch: &mut [Vec<u8>; 2],
    ) -> Result<(), ProxyError> {
        let [target, normalized] = scratch;
        let old = BackendRequest::new(request, &state.request).target();

        target.clear();
        target.extend_from_slice(if self.path.is_empty() { old.path } else { &self.path });
        if !target.starts_with(b"/") || !normalize(target, normalized) {
            return Err(ProxyError::BadRewrite);
        }

        let own_query = Some(&self.query[..]).filter(|query| !query.is_empty());
        push_query(target, if self.has_query { own_query } else { old.query });

        state.request.target.clone_from(target);
        state.request.is_literal_path &= self.path.is_empty();
        Ok(())
    }
}

/// Adds the headers of `req.respond`. As for DirectResponse, those of other filters take precedence.
fn add_response_headers(response: &mut HeaderEdits, own: &HeaderEdits, has_body: bool) {
    for (name, line) in Lines(own.added()).iter() {
        let value = line[name.len() + 1..].trim_ascii();
        response.add_default(str::from_utf8(name).unwrap_or_default(), value);
    }
    if has_body && own.added_values(b"content-type").next().is_none() {
        response.add_default("Content-Type", b"text/plain; charset=utf-8");
    }
}

impl Host for RequestHost<'_> {
    fn call(
        &mut self,
        function: ScriptFunction,
        arguments: Arguments<'_>,
        text: &mut Vec<u8>,
    ) -> Result<Returned, CallError> {
        match function {
            ScriptFunction::Get => return self.get(arguments.one()?, text),
            ScriptFunction::Headers => return arguments.none().map(|()| self.headers()),
            ScriptFunction::Parameters => return arguments.none().map(|()| self.parameters(text)),
            ScriptFunction::Cookie => {
                self.get(COOKIE_VARIABLE.as_bytes(), text)?;
                return listings::cookie(arguments, text);
            }
            ScriptFunction::Cookies => {
                arguments.none()?;
                self.get(COOKIE_VARIABLE.as_bytes(), text)?;
                return Ok(listings::cookies(text));
            }
            ScriptFunction::Log => {
                let line = arguments.one()?;
                if let Some(lines) = &mut self.lines {
                    lines.write(&self.lua.rule, line, self.now.mono);
                }
            }
            ScriptFunction::Body => {
                text.extend_from_slice(self.body.ok_or(CallError::BodyNotRead)?);
                return Ok(Returned::Text);
            }
            ScriptFunction::Time => {
                arguments.none()?;
                return Ok(Returned::Integer(self.log.time(self.now.unix_seconds() as i64)));
            }
            ScriptFunction::SignedText => return self.signed_text(arguments, text),
            ScriptFunction::SetHeader => {
                let (name, value) = arguments.name_and_value()?;
                self.change_header(name, value)?;
            }
            ScriptFunction::RemoveHeader => self.change_header(arguments.one()?, None)?,
            ScriptFunction::SetPath => self.set_path(arguments.one()?)?,
            ScriptFunction::SetQuery => self.set_query(arguments, text)?,
            ScriptFunction::SetVar => {
                self.scripts.set_var(arguments)?;
                self.edits.has_set_vars = true;
            }
            ScriptFunction::Reroute if !self.lua.may_reroute => {
                return Err(CallError::UnnamedReroute);
            }
            ScriptFunction::Reroute => {
                let rule = if arguments.get(0).is_some() { arguments.one()? } else { &b""[..] };
                self.edits.budget.spend(rule.len())?;
                self.edits.decision = Decision::Reroute(rule.to_vec());
                return Ok(Returned::Exit);
            }
            ScriptFunction::Respond => {
                self.edits.decision = self.response(arguments)?;
                return Ok(Returned::Exit);
            }
            ScriptFunction::ResponseStatus
            | ScriptFunction::ResponseGet
            | ScriptFunction::ResponseHeaders
            | ScriptFunction::ResponseSetHeader
            | ScriptFunction::ResponseAddHeader
            | ScriptFunction::ResponseRemoveHeader => {
                return Err(CallError::OtherScript("response"));
            }
        }
        Ok(Returned::Nil)
    }

    fn recording(&mut self) -> Option<&mut CallLog> {
        let LogAccess::Record(log) = &mut self.log else { return None };
        log.is_recording.then_some(&mut **log)
    }

    fn replay(&mut self, command: Arguments<'_>, kind: CommandKind) -> Replayed<'_> {
        match &mut self.log {
            LogAccess::Record(_) if self.skips_commands => Replayed::Unavailable,
            LogAccess::Record(_) => Replayed::Execute,
            LogAccess::Replay(log, replay) => replay.reply_to(log, command, kind),
        }
    }
}

/// Appends the value of a variable, if the request has it. As in the hostnames of routes, `a.test.` is
/// `a.test`, so that it passes no list of hosts.
pub(super) fn read_for_script(
    variable: &Variable,
    request: &ClientRequest<'_>,
    text: &mut Vec<u8>,
) -> bool {
    let exists = read_variable(variable, request, text);
    if matches!(variable, Variable::Host) {
        text.pop_if(|last| *last == b'.');
    }
    exists
}

impl RequestHost<'_> {
    fn get(&mut self, name: &[u8], text: &mut Vec<u8>) -> Result<Returned, CallError> {
        if name == EXACT_PATH.as_bytes() {
            text.extend_from_slice(self.exact_path);
            return Ok(Returned::Text);
        }

        let variable = self.variables.get(name)?;
        let exists = read_for_script(variable, &self.request, text);

        self.scripts.note_read(variable, text)?;
        self.edits.reads.path |= *variable == Variable::Path;
        self.edits.reads.uri |= *variable == Variable::RequestUri;

        Ok(if exists { Returned::Text } else { Returned::Nil })
    }

    /// Precedes `hash.hmac_sha256`. Returns the text that a trial run signs in place of its own.
    fn signed_text(
        &mut self,
        arguments: Arguments<'_>,
        original: &mut Vec<u8>,
    ) -> Result<Returned, CallError> {
        let (key, text) = arguments.name_and_value()?;
        let text = text.ok_or(CallError::Arity)?;

        match &mut self.log {
            LogAccess::Record(log) => log.signatures.record(key, text),
            LogAccess::Replay(log, _) => {
                if let Some(first) = log.signatures.original(key, text, &self.request) {
                    original.extend_from_slice(first);
                    return Ok(Returned::Text);
                }
            }
        }
        Ok(Returned::Nil)
    }

    /// Implements `req.headers`, with the lines that `req.get` finds.
    fn headers(&self) -> Returned {
        let ClientRequest { fields, bytes, identity, .. } = self.request;
        self.scripts.note_read_of_all_headers();

        let forwarded = fields.iter().filter(|field| !field.hop);
        let own = forwarded.map(|field| (field.name.of(bytes), field.value.of(bytes)));
        listings::headers(own.chain(identity.headers.iter()))
    }

    fn parameters(&self, text: &mut Vec<u8>) -> Returned {
        let query = self.request.query.unwrap_or_default();
        self.scripts.note_read_of_query(query);

        text.extend_from_slice(query);
        listings::parameters(text)
    }

    fn change_header(&mut self, name: &[u8], value: Option<&[u8]>) -> Result<(), CallError> {
        let header = self.edits.budget.header(name, value)?;
        self.edits.headers.change(header);
        if name.contains(&b'_') {
            self.remove_twins(name);
        }

        // No value has a line feed.
        self.scripts.extend_cache_key(name, header.value.unwrap_or(b"\n"));
        Ok(())
    }

    /// Removes the client's `X-User` along with `X_User`. Other filters only do the reverse.
    fn remove_twins(&mut self, name: &[u8]) {
        let ClientRequest { fields, bytes, .. } = self.request;
        let names = fields.iter().map(|field| field.name.of(bytes));
        let twins = names.filter(|other| is_same_name(other, name));

        for twin in twins.filter_map(|twin| str::from_utf8(twin).ok()) {
            if !is_framing_header(twin) && !self.edits.headers.removes(twin.as_bytes()) {
                self.edits.headers.remove_original(twin);
            }
        }
    }

    fn set_path(&mut self, path: &[u8]) -> Result<(), CallError> {
        if !path.starts_with(b"/") {
            return Err(CallError::RelativePath);
        }
        self.edits.budget.spend(path.len())?;

        self.edits.path.clear();
        push_encoded(&mut self.edits.path, path, UrlPart::Path);
        Ok(())
    }

    /// Takes a whole query, a table of parameters, or nothing.
    fn set_query(
        &mut self,
        arguments: Arguments<'_>,
        query: &mut Vec<u8>,
    ) -> Result<(), CallError> {
        if let Ok(whole) = arguments.one() {
            self.edits.budget.spend(whole.len())?;
            push_encoded(query, whole, UrlPart::Query);
        } else {
            for parameter in arguments.pairs(0) {
                let (name, value) = parameter?;
                self.edits.budget.spend(name.len() + value.len() + b"=&".len())?;

                if !query.is_empty() {
                    query.push(b'&');
                }
                push_encoded(query, name, UrlPart::Parameter);
                query.push(b'=');
                push_encoded(query, value, UrlPart::Parameter);
            }
        }

        self.edits.query.clone_from(query);
        self.edits.has_query = true;
        self.scripts.extend_cache_key(b"?", query);
        Ok(())
    }

    /// Reads the arguments of `req.respond`.
    fn response(&mut self, arguments: Arguments<'_>) -> Result<Decision, CallError> {
        let status = arguments.get(0).and_then(|text| str::from_utf8(text).ok()?.parse().ok());
        let status = status.filter(|it| (200..600).contains(it)).ok_or(CallError::InvalidStatus)?;

        let body = arguments.get(1).filter(|body| !body.is_empty());
        if body.is_some() && matches!(status, 204 | 205 | 304) {
            return Err(CallError::UnexpectedBody(status));
        }

        let mut headers = HeaderEdits::default();
        for pair in arguments.pairs(2) {
            let (name, value) = pair?;
            let header = self.edits.budget.header(name, Some(value))?;
            headers.add(header.name, header.value.unwrap_or_default());
        }
        Ok(Decision::Respond { status, body: body.map(Arc::from), headers })
    }
}
