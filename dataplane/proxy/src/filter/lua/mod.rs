//! The Lua filter.
//!
//! A request script writes its results into a record in the request's holdings, and the filter then
//! applies that record. So a request that begins again after a reload gets the same edits without a
//! second run.
//!
//! ```text
//! queue --> execution <--> reply of a command, next time slice
//!               \--> edits --> verdict --> backend --> response script
//! ```

mod calls;
mod dry_run;
mod edits;
mod execution;
mod listings;
mod log;
mod outage;
mod readings;
mod replay;
mod request;
mod response;
mod runtime;
mod signatures;
mod slices;
mod state;
mod trial;

use std::sync::Arc;

use base::time::Nanos;
use routing::config::filters::Filter as RuleFilter;
use routing::config::lua_filter::LuaFilter;
use routing::config::template::Variable;
use sha2::{Digest, Sha256};

use super::{Filter, FilterPlan, PlanInputs, RequestEdits};
use crate::error::ProxyError;
use crate::scripting::{ScriptDigest, ScriptLimits, ScriptSource};
use crate::views::RequestTarget;
pub(crate) use dry_run::{DryScripts, ScriptCase, ScriptEnd, ScriptRule};
pub(crate) use response::ResponseScripts;
pub(crate) use runtime::ScriptRuntime;
pub(crate) use state::{HeldScripts, RequestScripts};

/// The variable under which the cookies of a request are saved for a response script.
const COOKIE_VARIABLE: &str = "header:Cookie";
/// The variable of scripts that equals `path`, but keeps its value in a second run.
const EXACT_PATH: &str = "path.exact";

/// The scripts of one Lua filter.
#[derive(Debug)]
pub(crate) struct Lua {
    /// The route and the rule, as errors name them.
    rule: String,
    request: Option<ScriptSource>,
    /// The digests of all request scripts of the rule, in their order.
    rule_scripts: Vec<ScriptDigest>,
    response: Option<ScriptSource>,
    user: Option<String>,
    timeout: Nanos,
    request_limits: ScriptLimits,
    response_limits: ScriptLimits,
    /// Whether a request continues if a command finds the cache unavailable.
    fails_open: bool,
    reads_body: bool,
    /// Whether the request script may call `req.set_path`.
    pub(super) may_set_path: bool,
    /// The fixed text of each call of `req.set_path`.
    fixed_paths: Vec<String>,
    /// The fixed text of all calls of `req.set_query`.
    fixed_query: String,
    pub(super) may_reroute: bool,
    /// The variables that the response script names. Their values are saved for it, since the
    /// request's head is gone by then.
    saved_variables: Vec<(String, Variable)>,
}

impl Lua {
    pub(super) fn new(config: LuaFilter, inputs: &mut PlanInputs<'_>) -> Result<Self, ProxyError> {
        let route = inputs.rule.route();
        let namespace = route.split('/').next().unwrap_or_default();
        if let Err(denial) = inputs.paths.scripts.check(namespace, config.user.as_deref()) {
            inputs.report(format_args!("cannot run its Lua filter: {denial}"));
            return Err(ProxyError::LuaNotAllowed);
        }

        let filters = inputs.rule.filters().unwrap_or_default();
        let rule_scripts = filters.list.iter().filter_map(|filter| match filter {
            RuleFilter::Lua(lua) => lua.request.as_deref().map(digest),
            _ => None,
        });

        let max_memory_bytes = config.max_memory_bytes as usize;
        let limits = |max_steps| ScriptLimits { max_steps, max_memory_bytes };

        Ok(Self {
            rule_scripts: rule_scripts.collect(),
            rule: format!("route {route}, rule {}", inputs.rule.name()),
            may_reroute: config.may_reroute(),
            may_set_path: config.request.as_deref().is_some_and(|it| it.contains("set_path")),
            fixed_paths: config.request.as_deref().map(fixed_paths).unwrap_or_default(),
            fixed_query: config.request.as_deref().map(fixed_query).unwrap_or_default(),
            saved_variables: config.response.as_deref().map(named_variables).unwrap_or_default(),
            request: config.request.map(source),
            response: config.response.map(source),
            user: config.user,
            timeout: Nanos(config.timeout_ns),
            request_limits: limits(config.max_steps),
            response_limits: limits(config.max_response_steps),
            fails_open: config.fails_open,
            reads_body: config.body.is_some(),
        })
    }

    /// Records the fixed text of the path and the query that the script has set. Of the calls that can
    /// have set the path, the one that leaves most to the client counts.
    pub(crate) fn set_fixed_target(&self, edits: &mut RequestEdits) {
        let path = RequestTarget::parse(&edits.target).path;
        let texts = self.fixed_paths.iter().map(String::as_bytes);
        let text = texts.filter(|text| path.starts_with(text)).min_by_key(|text| text.len());

        text.unwrap_or(b"/").clone_into(&mut edits.fixed_path);
        edits.add_fixed_query(&self.fixed_query);
    }

    fn request_digest(&self) -> Option<&ScriptDigest> {
        self.request.as_ref().map(|source| &source.digest)
    }

    fn has_same_request_script(&self, other: &Self) -> bool {
        self.request_digest() == other.request_digest()
    }

    /// Whether a reload has put this request script in the place of `old`, and has left the rule's
    /// other request scripts as they were.
    fn replaces(&self, old: &Self) -> bool {
        let is_kept_or_replaced = |(before, after)| {
            before == after
                || Some(before) == old.request_digest() && Some(after) == self.request_digest()
        };

        self.rule == old.rule
            && self.rule_scripts.len() == old.rule_scripts.len()
            && old.rule_scripts.iter().zip(&self.rule_scripts).all(is_kept_or_replaced)
            && self.was_absent_from(old)
    }

    /// Whether the rule of `old` lacked this request script.
    fn was_absent_from(&self, old: &Self) -> bool {
        self.request_digest().is_some_and(|digest| !old.rule_scripts.contains(digest))
    }

    /// Whether both filters belong to one rule, and have the same response script.
    fn has_same_response_script(&self, other: &Self) -> bool {
        let digest = |lua: &Self| lua.response.as_ref().map(|source| source.digest);
        self.rule == other.rule && digest(self) == digest(other)
    }
}

/// For each mention of `set_path` in a script, the literal with which its argument begins, or else `/`.
fn fixed_paths(script: &str) -> Vec<String> {
    let calls = script.split("set_path").skip(1);
    calls.map(|call| leading_path(call).unwrap_or("/").to_owned()).collect()
}

/// The arguments of a script's calls of `set_query` as one query, such as `a=1&b=x` for `{a = '1', b = x}`.
fn fixed_query(script: &str) -> String {
    let calls = script.split("set_query").skip(1);
    let arguments: Vec<_> = calls.filter_map(|call| call.split([')', '}']).next()).collect();

    let is_syntax = |it: char| !it.is_ascii_graphic() || "({[]'\"".contains(it);
    arguments.join("&").replace(is_syntax, "").replace(',', "&")
}

fn leading_path(call: &str) -> Option<&str> {
    let argument = call.trim_start().strip_prefix('(')?.trim_start();
    let literal = argument.strip_prefix(['\'', '"'])?.split(['\'', '"', '\\']).next()?;

    literal.starts_with('/').then_some(literal)
}

impl FilterPlan {
    /// Whether the rule has a Lua filter that the node does not allow.
    pub(crate) fn has_forbidden_script(&self) -> bool {
        self.chain(None).any(|it| matches!(it, Filter::Invalid(ProxyError::LuaNotAllowed)))
    }

    /// Whether the rule has a request script, or a missing or forbidden filter that may have one.
    pub(crate) fn has_request_scripts(&self) -> bool {
        self.has_script_besides(None, None)
    }

    /// Like [`Self::has_request_scripts`], without the scripts of the rule `other`, and those that a
    /// request has `passed`.
    pub(crate) fn has_script_besides(
        &self,
        other: Option<&Self>,
        passed: Option<&RequestScripts>,
    ) -> bool {
        let is_met = |lua: &Lua| {
            let mut others = other.into_iter().flat_map(Self::lua_filters);
            others.any(|it| it.has_same_request_script(lua))
                || passed.is_some_and(|scripts| scripts.runs.borrow().has_left_with(lua))
        };

        self.all_filters().any(|filter| match filter {
            Filter::Lua(lua) => lua.request.is_some() && !is_met(lua),
            _ => filter.may_be_script(),
        })
    }

    /// The rule's Lua filters. Backends have none.
    fn lua_filters(&self) -> impl Iterator<Item = &Arc<Lua>> {
        self.chain(None).filter_map(|it| if let Filter::Lua(lua) = it { Some(lua) } else { None })
    }
}

fn source(text: String) -> ScriptSource {
    ScriptSource { digest: digest(&text), text: text.into() }
}

fn digest(script: &str) -> ScriptDigest {
    let mut digest = [0; 20];
    digest.copy_from_slice(&Sha256::digest(script)[..20]);
    digest
}

/// The variables of the request whose names stand between quotes in a script, and the cookies if it
/// names their functions.
fn named_variables(script: &str) -> Vec<(String, Variable)> {
    let mut names: Vec<_> = script.split(['\'', '"']).collect();
    names.extend(script.contains(".cookie").then_some(COOKIE_VARIABLE));
    names.sort_unstable();
    names.dedup();

    let variable = |name| Variable::named(if name == EXACT_PATH { "path" } else { name });
    let variables = names.into_iter().filter_map(|name| Some((name.into(), variable(name)?)));
    variables.filter(|(_, variable)| !matches!(variable, Variable::Var(_))).collect()
}
