//! Resolves the directives and variables in scope at a point of an nginx configuration.

use std::collections::BTreeMap;

use documents::nginx;

use super::http_block::HttpBlock;
use crate::received::is_dropped;
use crate::regex::group_names;
use crate::report::{Directive, Unsupported, unsupported};
use crate::text::{Input, Part, SEARCH, Text, Variable, When, matching};

/// Variables by name, with `Err` for a value that cannot be converted.
pub(super) type Variables = BTreeMap<String, Result<Text, Unsupported>>;

/// A point in the nginx configuration, as reached by requests for one host and port.
#[derive(Clone)]
pub(super) struct Scope<'a> {
    pub(super) http: &'a HttpBlock<'a>,
    /// The enclosing blocks, from the settings of `http` inwards.
    pub(super) levels: Vec<&'a Directive>,
    pub(super) port: u16,
    pub(super) is_tls: bool,
    /// Whether connections to the port begin with a PROXY protocol header.
    pub(super) has_proxy_protocol: bool,
    /// The request's hostname; `None` in the default server, for hosts that no server names.
    pub(super) host: Option<&'a str>,
    /// The variables of `set`, the groups of regular expressions, and the results of maps.
    pub(super) variables: Variables,
    /// Whether the request has reached a `proxy_pass`. Until then, `$upstream_http_NAME` is a header
    /// of the response that has routed it again.
    pub(super) has_backend: bool,
    /// Whether a rewrite to `$request_uri` has put the query at the end of `$uri`.
    pub(super) has_query_in_uri: bool,
}

impl<'a> Scope<'a> {
    pub(super) fn enter(&self, block: &'a Directive) -> Self {
        let mut inner = self.clone();
        inner.levels.push(block);
        inner
    }

    pub(super) fn server(&self) -> &'a Directive {
        self.levels[1]
    }

    /// The scope of the enclosing server block.
    pub(super) fn of_server(&self) -> Self {
        Self { levels: self.levels[..2].into(), has_backend: false, ..self.clone() }
    }

    /// Returns the directives called one of `names` from the innermost block that has any, which is
    /// how nginx inherits lists.
    pub(super) fn inherited(&self, names: &[&str]) -> Vec<&'a Directive> {
        let of = |level: &&'a Directive| {
            level.block.iter().filter(|it| names.contains(&&*it.name)).collect::<Vec<_>>()
        };
        self.levels.iter().rev().map(of).find(|found| !found.is_empty()).unwrap_or_default()
    }

    pub(super) fn setting(&self, name: &str) -> Option<&'a Directive> {
        self.inherited(&[name]).pop()
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        self.setting(name).is_some_and(|it| it.first() == "on")
    }

    /// Finds a non-inherited directive in the innermost location or in its `if` block.
    pub(super) fn own(&self, is_wanted: impl Fn(&str) -> bool) -> Option<&'a Directive> {
        let outer = self.levels.iter().rposition(|level| level.name != "if").unwrap_or(0);
        self.levels[outer..]
            .iter()
            .rev()
            .find_map(|level| level.block.iter().find(|it| is_wanted(&it.name)))
    }

    /// The innermost block.
    pub(super) fn block(&self) -> &'a Directive {
        self.levels[self.levels.len() - 1]
    }

    /// The innermost location, if there is one.
    pub(super) fn location(&self) -> Option<&'a Directive> {
        self.levels.iter().rev().copied().find(|level| level.name == "location")
    }

    pub(super) fn is_off(&self, name: &str) -> bool {
        self.setting(name).is_some_and(|it| it.first() == "off")
    }

    /// Forgets the numbered groups, as each test of a regular expression does.
    pub(super) fn clear_groups(&mut self) {
        self.variables.retain(|name, _| name.parse::<u8>().is_err());
    }

    /// Makes the groups of `regex` available, whose values `group` returns.
    pub(super) fn set_groups(&mut self, regex: &str, group: impl Fn(u8) -> Text) {
        self.clear_groups();
        self.variables.extend(group_names(regex).into_iter().map(|(name, n)| (name, Ok(group(n)))));
    }

    /// Makes the groups of `regex` available, which matches all of `input`.
    pub(super) fn capture(&mut self, input: Input, regex: &str) {
        let source: When = matching(input, regex);
        self.set_groups(regex, |number| Text::group(number, &source));
    }

    /// Invalidates the variables that hold a part of the path or query, after a rewrite.
    pub(super) fn forget_target(&mut self) {
        for (name, value) in &mut self.variables {
            if value.as_ref().is_ok_and(Text::uses_target) {
                *value = unsupported(format!("${name} has a part of the path before its rewrite"));
            }
        }
    }

    /// Converts an nginx argument into a template, resolving its `$variables` in this scope.
    pub(super) fn text(&self, argument: &str) -> Result<Text, Unsupported> {
        let argument = ["$is_args$args", "$is_args$query_string", "${is_args}${args}"]
            .iter()
            .filter(|_| !self.variables.contains_key("args"))
            .fold(argument.to_owned(), |text, query| text.replace(query, "${?}"));
        let mut parts = argument.split('$');
        let mut texts = vec![Text::literal(parts.next().unwrap_or_default())];
        for (name, rest) in parts.map(nginx::split_variable) {
            texts.extend([self.variable(name)?, Text::literal(rest)]);
        }
        Text::joined(texts)
    }

    /// Like [`Self::text`], with the scheme and the host of the site in place of their variables.
    pub(super) fn text_for_site(&self, argument: &str) -> Result<Text, Unsupported> {
        let text = self.text(argument)?;
        let known = |part: Part| match (&part, self.host.filter(|it| !it.starts_with('*'))) {
            (Part::Variable(Variable::Host), Some(host)) => Part::Text(host.into()),
            (Part::Variable(Variable::Scheme), _) => {
                Part::Text(if self.is_tls { "https" } else { "http" }.into())
            }
            _ => part,
        };
        Ok(Text { source: text.source, ..Text::of(text.template.0.into_iter().map(known)) })
    }

    /// Expands an argument to a constant string. Fails if the argument depends on the request.
    pub(super) fn constant(&self, argument: &str) -> Result<String, Unsupported> {
        let text = self.text_for_site(argument)?;
        text.constant()
            .map(String::from)
            .ok_or_else(|| Unsupported(format!("{argument} depends on the request")))
    }

    fn variable(&self, name: &str) -> Result<Text, Unsupported> {
        if let Some(value) = self.variables.get(name) {
            return value.clone();
        }
        let whole = |input| Ok(Text::group(0, &matching(input, ".*")));
        if let Some(header) = name.strip_prefix("upstream_http_").filter(|_| !self.has_backend) {
            let header = nginx::header_name(header);
            return Ok(Text::of([Part::Variable(Variable::PreviousResponse(header))]));
        }
        let of_response = name.strip_prefix("sent_http_").or(name.strip_prefix("upstream_http_"));
        if let Some(header) = of_response.map(nginx::header_name) {
            let hides = |it: &&Directive| it.first().eq_ignore_ascii_case(&header);
            if name.starts_with('u') && self.inherited(&["proxy_hide_header"]).iter().any(hides) {
                return unsupported(format!("${name} is a header that is hidden"));
            }
            return whole(Input::ResponseHeader(header));
        }
        Ok(match (name, nginx::variable(name)) {
            ("", _) => Text::literal("$"),
            ("?", _) => Text::of([SEARCH]),
            ("binary_remote_addr" | "proxy_add_x_forwarded_for", _) => {
                Text::of([Part::Variable(Variable::ClientAddress)])
            }
            // Corelane accepts no early data.
            ("ssl_early_data", _) => Text::default(),
            ("server_port", _) => Text::literal(&self.port.to_string()),
            ("https", _) => Text::literal(if self.is_tls { "on" } else { "" }),
            ("server_name", _) => {
                let first = self.server().children("server_name").next();
                Text::literal(first.map_or("", Directive::first).trim_start_matches('.'))
            }
            ("document_root", _) => match self.inherited(&["root", "alias"]).pop() {
                Some(root) if !root.first().contains("document_root") => self.text(root.first())?,
                _ => return unsupported("there is no root"),
            },
            _ if self.is_computed(name) => {
                return unsupported(format!("the variable ${name} has no counterpart here"));
            }
            // Templates do not see the headers that the proxy drops.
            (_, Some(Variable::Header(header))) if header != "host" && is_dropped(&header) => {
                return whole(Input::Header(header));
            }
            (_, Some(variable)) => Text::of([Part::Variable(variable)]),
            _ if name.parse::<u8>().is_ok() => {
                return unsupported(format!("${name} is no group of the last regular expression"));
            }
            _ if self.is_set_elsewhere(self.server(), name) => Text::default(),
            _ => return unsupported(format!("the variable ${name} has no counterpart")),
        })
    }

    /// Whether the variable `name` has a value even without a `set`, as one of `map` has.
    fn is_computed(&self, name: &str) -> bool {
        let defines = |it: &Directive| {
            matches!(&*it.name, "map" | "geo" | "split_clients")
                && it.args.last().and_then(|last| last.strip_prefix('$')) == Some(name)
        };
        self.levels[0].block.iter().any(defines)
    }

    /// A variable in `argument` that this internal location may get from another one in nginx, through
    /// `X-Accel-Redirect`. A rule gets no variables that way.
    pub(super) fn lost_variable<'t>(&self, argument: &'t str) -> Option<&'t str> {
        self.setting("internal")?;
        let has_backend = |it: &&Directive| it.children("proxy_pass").next().is_some();
        variables_in(argument).filter(|name| !self.variables.contains_key(*name)).find(|name| {
            let mut sources = self.server().children("location").filter(has_backend);
            sources.any(|it| self.is_set_elsewhere(it, name))
        })
    }

    /// Whether a `set` directive anywhere within `block` assigns the variable `name`. If the
    /// request has not executed that directive, the variable is empty rather than unknown.
    fn is_set_elsewhere(&self, block: &Directive, name: &str) -> bool {
        let sets = |it: &Directive| it.name == "set" && it.first().strip_prefix('$') == Some(name);
        block.block.iter().any(|it| sets(it) || self.is_set_elsewhere(it, name))
    }
}

/// A size such as `10m`, in bytes.
pub(super) fn size(text: &str) -> Result<u64, Unsupported> {
    nginx::size(text).ok_or_else(|| Unsupported(format!("{text} is no size")))
}

/// A time such as `90` or `1h30m`, rounded up to whole seconds.
pub(super) fn seconds(text: &str) -> Result<u64, Unsupported> {
    let milliseconds = nginx::milliseconds(text.trim_start_matches('+'));
    milliseconds
        .map(|it| it.div_ceil(1_000))
        .ok_or_else(|| Unsupported(format!("{text} is no time")))
}

/// The names of the variables in an argument.
pub(super) fn variables_in(argument: &str) -> impl Iterator<Item = &str> {
    argument.split('$').skip(1).map(|part| nginx::split_variable(part).0)
}

/// Whether a directive, or one within it, has the variable `name`.
pub(super) fn mentions(directive: &Directive, name: &str) -> bool {
    directive.any_argument(&|argument| variables_in(argument).any(|it| it == name))
}
