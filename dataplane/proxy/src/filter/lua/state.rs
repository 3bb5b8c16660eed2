//! What the scripts of one request have done. It lives in the request's holdings, and so outlasts
//! reloads and reroutes.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use base::time::Nanos;
use routing::config::template::Variable;
use routing::identity::{Identity, Pairs};

use super::Lua;
use super::calls::{Arguments, CallError, token};
use super::edits::ScriptEdits;
use super::execution::Execution;
use super::readings::Readings;
use super::replay::CallLog;
use super::response::CarriedScript;
use crate::error::ProxyError;
use crate::filter::{FilterPlan, HeaderEdits};
use crate::observe::access_log::{text, text_field};
use crate::scripting::CommandKind;

/// Maximum total size of the names and values that a request's scripts pass to `req.set_var`.
const MAX_VAR_BYTES: usize = 16 << 10;
/// Maximum total size of the distinct headers and query parameters that a request's scripts read.
const MAX_READ_BYTES: usize = 128 << 10;
/// Size of the variables and edits above which their buffers are not kept for another request.
const KEPT_BYTES: usize = 4 << 10;

/// The part of a request's holdings for its scripts. It stays with the exchange's slot for reuse.
#[derive(Debug, Default)]
pub(crate) struct HeldScripts(Option<Rc<RequestScripts>>);

/// The runs and the results of one request's scripts.
#[derive(Default)]
pub(crate) struct RequestScripts {
    is_used: Cell<bool>,
    pub(super) runs: RefCell<Runs>,
    results: RefCell<Results>,
    /// The response scripts of the rules that the request has left, in their order.
    pub(super) carried: RefCell<Vec<CarriedScript>>,
    /// The kind of the commands in which trial runs have differed from the real ones.
    pub(super) deviation: Cell<Option<CommandKind>>,
}

#[derive(Default)]
struct Results {
    /// The calls of `req.set_var`. The last value of a name counts.
    vars: Pairs,
    /// The names of the request headers that scripts have read.
    read_headers: Pairs,
    /// Whether a script has listed the request's headers.
    has_read_all_headers: bool,
    /// The query parameters that scripts have read, with their values. A whole query has the name
    /// `&`.
    read_parameters: Pairs,
    /// The edits of all scripts, in their order.
    edits: Pairs,
    /// The header edits of the scripts of earlier rules.
    carried_headers: HeaderEdits,
    /// The description of the latest failed run.
    failure: Option<String>,
}

/// The runs of a request's request scripts.
#[derive(Default)]
pub(super) struct Runs {
    /// The runs, followed by those of earlier requests, whose buffers are reused.
    slots: Vec<Run>,
    /// The number of runs in rules that the request has left. Only dry runs use them.
    left: usize,
    len: usize,
}

/// One run of a request script.
pub(super) struct Run {
    pub(super) filter: Arc<Lua>,
    pub(super) deadline: Nanos,
    /// The runtime's `cache_delay` when `deadline` was last updated.
    cache_delay: Option<Nanos>,
    pub(super) stage: Stage,
    pub(super) edits: ScriptEdits,
    /// Empty unless the request may need trial runs.
    pub(super) log: CallLog,
    pub(super) readings: Readings,
    /// When the script has sent its latest command, if it has sent any.
    pub(super) called_at: Option<Nanos>,
    /// Whether the request has spent its timeout in the queue, and `failOpen` has given it another.
    pub(super) is_overdue: bool,
    /// Whether a filter has applied the edits since the request last began.
    pub(super) is_applied: bool,
    /// Whether the edits were applied in a rule that the request has left.
    is_left: bool,
}

impl Run {
    /// Postpones the deadline of a script that may call commands by the growth of `cache_delay`.
    /// A filter with `failOpen` prefers passing the request to waiting.
    pub(super) fn follow_cache_delay(&mut self, cache_delay: Nanos) {
        if let Some(before) = self.cache_delay.replace(cache_delay)
            && self.filter.user.is_some()
            && !self.filter.fails_open
        {
            self.deadline = self.deadline.after(cache_delay.since(before));
        }
    }
}

pub(super) enum Stage {
    New,
    Queued,
    Running(Execution),
    Ended(Result<(), ProxyError>),
}

impl Runs {
    /// The run that has not ended, if any. There is at most one.
    pub(super) fn active(&mut self) -> Option<&mut Run> {
        self.slots[self.left..self.len]
            .last_mut()
            .filter(|run| !matches!(run.stage, Stage::Ended(_)))
    }

    /// The runs whose edits the request has.
    pub(super) fn applied(&self) -> impl Iterator<Item = &Run> {
        self.slots.iter().filter(|run| run.is_applied)
    }

    /// The applied run of a filter's script in any of the request's rules, preferably in the
    /// filter's own.
    pub(super) fn of_script(&self, lua: &Lua) -> Option<&Run> {
        let runs = self.slots[..self.len].iter().filter(|run| {
            (run.is_applied || run.is_left)
                && run.filter.has_same_request_script(lua)
                && run.filter.user == lua.user
        });
        runs.max_by_key(|run| (std::ptr::eq(&*run.filter, lua), run.filter.rule == lua.rule))
    }

    /// Whether the request has passed a filter's script in a rule that it has left.
    pub(super) fn has_left_with(&self, lua: &Lua) -> bool {
        self.slots[..self.left].iter().any(|run| {
            run.is_left
                && run.filter.has_same_request_script(lua)
                && run.edits.response_headers().is_none()
        })
    }

    /// The run for a filter: that from before a reload, or else a new one. If the reload has edited
    /// only this script of the rule, the run of the old text stands for the new one.
    ///
    /// `None` if the script is new, and a removed one has called commands. It may then be an edit of
    /// that one, which must not write again, or another script, which must not be skipped.
    pub(super) fn of_filter(
        &mut self,
        lua: &Arc<Lua>,
        plan: &FilterPlan,
        now: Nanos,
    ) -> Option<&mut Run> {
        let earlier = &self.slots[self.left..self.len];
        let is_same = |run: &Run| !run.is_applied && run.filter.has_same_request_script(lua);
        let is_removed = |run: &Run| {
            !run.is_applied
                && !plan.lua_filters().any(|other| other.has_same_request_script(&run.filter))
        };
        let is_edited = |run: &Run| is_removed(run) && lua.replaces(&run.filter);
        let may_be_repeated = |run: &Run| {
            run.called_at.is_some() && is_removed(run) && lua.was_absent_from(&run.filter)
        };

        let found = earlier.iter().position(is_same).or_else(|| earlier.iter().position(is_edited));
        let index = match found {
            Some(index) => self.left + index,
            None if earlier.iter().any(may_be_repeated) => return None,
            None => self.push(lua, now),
        };
        Some(&mut self.slots[index])
    }

    fn push(&mut self, lua: &Arc<Lua>, now: Nanos) -> usize {
        let deadline = now.after(lua.timeout);
        match self.slots.get_mut(self.len) {
            Some(run) => {
                // A reused reference saves a write to the count that all shards share.
                if !Arc::ptr_eq(&run.filter, lua) {
                    run.filter = lua.clone();
                }
                run.deadline = deadline;
                run.cache_delay = None;
            }
            None => self.slots.push(Run {
                filter: lua.clone(),
                deadline,
                cache_delay: None,
                stage: Stage::New,
                edits: ScriptEdits::default(),
                log: CallLog::default(),
                readings: Readings::default(),
                called_at: None,
                is_overdue: false,
                is_applied: false,
                is_left: false,
            }),
        }

        self.len += 1;
        self.len - 1
    }

    /// Ends a running script, and keeps the results of the others for dry runs.
    fn leave_rule(&mut self) {
        for run in &mut self.slots[self.left..self.len] {
            run.stage = Stage::New;
            run.readings.end_trial();
            run.is_left = std::mem::take(&mut run.is_applied);
        }
        self.left = self.len;
    }

    fn clear(&mut self) {
        for run in &mut self.slots[..self.len] {
            run.stage = Stage::New;
            run.edits.clear();
            run.log.clear();
            run.readings = Readings::default();
            run.called_at = None;
            run.is_overdue = false;
            run.is_applied = false;
            run.is_left = false;
        }
        self.left = 0;
        self.len = 0;
    }
}

impl HeldScripts {
    /// The request's scripts, if it has reached a Lua filter.
    #[inline]
    pub(crate) fn get(&self) -> Option<&RequestScripts> {
        self.0.as_deref().filter(|scripts| scripts.is_used.get())
    }

    pub(super) fn share(&mut self) -> Rc<RequestScripts> {
        let scripts = self.0.get_or_insert_default();
        scripts.is_used.set(true);
        scripts.clone()
    }

    /// Whether a script of the request has yet to end.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.get().is_some_and(|scripts| scripts.runs.borrow_mut().active().is_some())
    }

    /// Ends the trial runs that wait, since a reload may have removed their filters. Those that are
    /// still needed begin again.
    #[inline]
    pub(crate) fn end_trials(&self) {
        if let Some(scripts) = self.get() {
            scripts.runs.borrow_mut().slots.iter_mut().for_each(|run| run.readings.end_trial());
        }
    }

    /// Keeps the header edits of the rule's scripts for the next rule.
    pub(crate) fn carry_headers(&self) {
        let Some(scripts) = self.get() else { return };
        let runs = scripts.runs.borrow();
        let carried = &mut scripts.results.borrow_mut().carried_headers;

        for run in runs.applied() {
            carried.extend(&run.edits.headers);
        }
    }

    /// Ends the runs of the current rule, since the request leaves their rule or ends.
    #[inline]
    pub(crate) fn end_runs(&self) {
        if let Some(scripts) = self.get() {
            scripts.runs.borrow_mut().leave_rule();
        }
    }

    /// Forgets everything, and keeps the buffers for another request.
    #[inline]
    pub(crate) fn release(&mut self) {
        let Some(scripts) = self.0.as_ref().filter(|scripts| scripts.is_used.get()) else { return };
        let is_small = scripts.clear();

        // A backend request that has outlived its client may still refer to the scripts.
        if !is_small || Rc::strong_count(scripts) > 1 {
            self.0 = None;
        }
    }
}

impl fmt::Debug for RequestScripts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RequestScripts")
    }
}

impl RequestScripts {
    /// Forgets everything. Returns whether the buffers are small enough to be kept.
    fn clear(&self) -> bool {
        self.is_used.set(false);
        self.deviation.set(None);
        self.runs.borrow_mut().clear();
        self.carried.borrow_mut().clear();

        let results = &mut *self.results.borrow_mut();
        results.carried_headers.clear();
        results.failure = None;
        results.has_read_all_headers = false;

        let Results { vars, read_headers, read_parameters, edits, .. } = results;
        let mut bytes = 0;
        for pairs in [vars, read_headers, read_parameters, edits] {
            bytes += pairs.bytes();
            pairs.clear();
        }
        bytes <= KEPT_BYTES
    }

    /// Prepares for the filters of a rule, which the request reaches or begins again. Adds the header
    /// edits of earlier rules' scripts to `headers`, except for those that a service has set.
    pub(crate) fn begin_filters(&self, headers: &mut HeaderEdits, identity: &Identity) {
        self.runs.borrow_mut().slots.iter_mut().for_each(|run| run.is_applied = false);

        headers.extend(&self.results.borrow().carried_headers);
        for (name, _) in identity.headers.iter() {
            headers.remove(str::from_utf8(name).unwrap_or_default());
        }
    }

    /// The header lines of `req.respond`, if a script has responded in the current rule.
    pub(crate) fn response_headers(&self) -> Option<Vec<u8>> {
        let runs = self.runs.borrow();
        runs.applied().find_map(|run| run.edits.response_headers().map(<[u8]>::to_vec))
    }

    /// The state for a trial run, which has nothing but these variables.
    pub(super) fn with_vars(vars: Pairs) -> Self {
        Self { results: RefCell::new(Results { vars, ..Results::default() }), ..Self::default() }
    }

    /// Replaces the contents of `copy` with the variables.
    pub(super) fn copy_vars(&self, copy: &mut Pairs) {
        copy.clear();
        self.results.borrow().vars.iter().for_each(|(name, value)| copy.push(name, value));
    }

    /// Whether the variables are `vars`.
    pub(super) fn has_vars(&self, vars: &Pairs) -> bool {
        self.results.borrow().vars == *vars
    }

    /// Implements `req.set_var`. Without a value, it removes the variable.
    pub(super) fn set_var(&self, arguments: Arguments<'_>) -> Result<(), CallError> {
        let (name, value) = arguments.name_and_value()?;
        let vars = &mut self.results.borrow_mut().vars;

        let Some(value) = value else {
            let all = std::mem::take(vars);
            for (other_name, other_value) in all.iter().filter(|(other, _)| *other != name) {
                vars.push(other_name, other_value);
            }
            return Ok(());
        };
        if vars.bytes() + name.len() + value.len() > MAX_VAR_BYTES {
            return Err(CallError::TooLarge("variables of the request", MAX_VAR_BYTES >> 10));
        }
        vars.push(token(name)?.as_bytes(), value);
        Ok(())
    }

    /// Passes the value of `${var:NAME}` to `read`. Returns `false` if no script has set it.
    pub(crate) fn read_var(&self, name: &[u8], read: impl FnOnce(&[u8])) -> bool {
        let results = self.results.borrow();
        let found = results.vars.iter().filter(|(own, _)| *own == name).last();
        found.map(|(_, value)| read(value)).is_some()
    }

    /// Records that a script has read a variable, for the response cache.
    pub(super) fn note_read(&self, variable: &Variable, value: &[u8]) -> Result<(), CallError> {
        let results = &mut *self.results.borrow_mut();
        let (list, name, value) = match variable {
            Variable::Header(name) => (&mut results.read_headers, name, &b""[..]),
            Variable::QueryParameter(name) => (&mut results.read_parameters, name, value),
            _ => return Ok(()),
        };

        if list.iter().any(|known| known == (name.as_bytes(), value)) {
            return Ok(());
        }
        if list.bytes() > MAX_READ_BYTES {
            return Err(CallError::TooLarge("variables that were read", MAX_READ_BYTES >> 10));
        }
        list.push(name.as_bytes(), value);
        Ok(())
    }

    pub(super) fn note_read_of_all_headers(&self) {
        self.results.borrow_mut().has_read_all_headers = true;
    }

    /// Records that a script has listed all parameters of `query`, for the response cache.
    pub(super) fn note_read_of_query(&self, query: &[u8]) {
        let list = &mut self.results.borrow_mut().read_parameters;
        if !list.iter().any(|known| known == (&b"&"[..], query)) {
            list.push(b"&", query);
        }
    }

    /// Whether a script has read this header of the client.
    pub(crate) fn has_read_header(&self, name: &[u8]) -> bool {
        let results = self.results.borrow();
        results.has_read_all_headers
            || results.read_headers.iter().any(|(own, _)| own.eq_ignore_ascii_case(name))
    }

    pub(super) fn extend_cache_key(&self, name: &[u8], value: &[u8]) {
        self.results.borrow_mut().edits.push(name, value);
    }

    /// Appends the scripts' edits, the query parameters that they have read, and the values of the
    /// `copied_vars` to a key of the response cache. Each text has its length before it.
    pub(crate) fn write_cache_key<'n>(
        &self,
        copied_vars: impl Iterator<Item = &'n [u8]>,
        key: &mut Vec<u8>,
    ) {
        let mut push = |kind: u8, text: &[u8]| {
            key.extend([0, kind]);
            key.extend((text.len() as u32).to_le_bytes());
            key.extend_from_slice(text);
        };

        let results = self.results.borrow();
        for (kind, pairs) in [(b'e', &results.edits), (b'q', &results.read_parameters)] {
            pairs.iter().flat_map(<[_; 2]>::from).for_each(|text| push(kind, text));
        }
        for name in copied_vars {
            push(b'n', name);
            self.read_var(name, |value| push(b'v', value));
        }
    }

    pub(super) fn set_failure(&self, description: String) {
        self.results.borrow_mut().failure = Some(description);
    }

    /// The rule, the line and the message of the latest failed run.
    pub(crate) fn failure(&self) -> Option<String> {
        self.results.borrow().failure.clone()
    }

    /// Appends the fields `vars` and `lua_error` to a line of the access log.
    pub(crate) fn write_log_fields(&self, line: &mut Vec<u8>) {
        let results = self.results.borrow();

        let mut opening: &[u8] = b",\"vars\":{\"";
        for (position, (name, value)) in results.vars.iter().enumerate() {
            if results.vars.iter().skip(position + 1).all(|(later, _)| later != name) {
                line.extend_from_slice(std::mem::replace(&mut opening, b",\""));
                text(line, name);
                text_field(line, b"\":\"", value);
            }
        }
        if results.vars.bytes() > 0 {
            line.push(b'}');
        }

        if let Some(failure) = &results.failure {
            text_field(line, b",\"lua_error\":\"", failure.as_bytes());
        }
    }
}
