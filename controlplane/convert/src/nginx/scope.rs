//! Resolves the directives and variables in scope at a point of an nginx configuration.

use std::collections::HashMap;

use documents::nginx;

use crate::model::{Piece, Text};
use crate::regex::group_number;
use crate::report::{Directive, Unsupported, unsupported};

/// A point in the nginx configuration, as reached by requests for one host and port.
#[derive(Clone)]
pub(super) struct Scope<'a> {
    /// The enclosing blocks, from `http` inwards.
    pub(super) levels: Vec<&'a Directive>,
    pub(super) port: u16,
    pub(super) is_tls: bool,
    /// Whether connections to the port begin with a PROXY protocol header.
    pub(super) has_proxy_protocol: bool,
    /// The request's hostname; `None` in the default server, for hosts that no server names.
    pub(super) host: Option<&'a str>,
    /// Variables assigned by `set`, with `Err` for a value that cannot be converted.
    pub(super) variables: HashMap<String, Result<Text, Unsupported>>,
    /// The path regex whose capture groups `$1` and so on refer to.
    pub(super) captures: Option<String>,
    /// Number of internal redirects taken to reach this scope.
    pub(super) redirects: usize,
    /// Whether a fallback has led here. Its file is expected to exist, so that no further fallback
    /// applies.
    pub(super) is_fallback: bool,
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
        Self { levels: self.levels[..2].into(), ..self.clone() }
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

    /// Converts an nginx argument into a template, resolving its `$variables` in this scope.
    pub(super) fn text(&self, argument: &str) -> Result<Text, Unsupported> {
        // `$args` alone cannot be converted, but in these forms it is the whole query.
        let argument = [
            "$is_args$args",
            "$is_args$query_string",
            "?$args",
            "?$query_string",
            "${is_args}${args}",
        ]
        .iter()
        .fold(argument.to_owned(), |text, query| text.replace(query, "${?}"));
        let mut parts = argument.split('$');
        let mut pieces = vec![Piece::Literal(parts.next().unwrap_or_default().into())];
        for part in parts {
            let (name, rest) = nginx::split_variable(part);
            pieces.extend(self.variable(name)?);
            pieces.push(Piece::Literal(rest.into()));
        }
        Ok(pieces.into_iter().collect())
    }

    /// Expands an argument to a constant string. Fails if the argument depends on the request.
    pub(super) fn constant(&self, argument: &str) -> Result<String, Unsupported> {
        let text = self.text(argument)?;
        text.constant()
            .map(String::from)
            .ok_or_else(|| Unsupported(format!("{argument} depends on the request")))
    }

    fn variable(&self, name: &str) -> Result<Vec<Piece>, Unsupported> {
        if let Some(value) = self.variables.get(name) {
            return Ok(value.clone()?.0);
        }
        let named_group = self
            .captures
            .as_ref()
            .and_then(|regex| group_number(regex, name))
            .filter(|_| !name.is_empty());
        if let Some(group) = named_group.or(name.parse().ok()) {
            return Ok(vec![Piece::Capture(group)]);
        }
        let variable = |name: &str| Piece::Variable(name.into());
        let piece = match name {
            "" => Piece::Literal("$".into()),
            "?" => Piece::Query,
            "request_uri" => return Ok(vec![Piece::Path, Piece::Query]),
            "uri" | "document_uri" => Piece::Path,
            "host" | "scheme" => variable(name),
            "remote_addr" | "binary_remote_addr" | "proxy_add_x_forwarded_for" => {
                variable("client.address")
            }
            "request_id" => variable("request.id"),
            "request_method" => variable("method"),
            "server_port" => Piece::Literal(self.port.to_string()),
            "https" => Piece::Literal(if self.is_tls { "on" } else { "" }.into()),
            "server_name" => {
                let first = self.server().children("server_name").next();
                Piece::Literal(first.map_or("", Directive::first).trim_start_matches('.').into())
            }
            _ => match (name.strip_prefix("http_"), name.strip_prefix("arg_")) {
                (Some(header), _) => {
                    variable(&format!("header:{}", header.replace('_', "-").to_ascii_lowercase()))
                }
                (_, Some(parameter)) => variable(&format!("query:{parameter}")),
                _ if self.is_set_elsewhere(self.server(), name) && !self.is_computed(name) => {
                    return Ok(Vec::new());
                }
                _ => return unsupported(format!("the variable ${name} has no counterpart")),
            },
        };
        Ok(vec![piece])
    }

    /// Whether the variable `name` has a value even without a `set`, as one of `map` has.
    fn is_computed(&self, name: &str) -> bool {
        let defines = |it: &Directive| {
            matches!(&*it.name, "map" | "geo" | "split_clients")
                && it.args.last().and_then(|last| last.strip_prefix('$')) == Some(name)
        };
        name == "args" || self.levels[0].block.iter().any(defines)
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
    const SECOND: u64 = 1_000;
    const DAY: u64 = 86_400 * SECOND;
    let units = [
        ("ms", 1),
        ("s", SECOND),
        ("m", 60 * SECOND),
        ("h", 3_600 * SECOND),
        ("d", DAY),
        ("w", 7 * DAY),
        ("M", 30 * DAY),
        ("y", 365 * DAY),
        ("", SECOND),
    ];
    let (mut rest, mut total) = (text.trim_start_matches('+'), 0_u64);
    while !rest.is_empty() {
        let (number, after) =
            rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
        let (unit, factor) =
            units.into_iter().find(|(unit, _)| after.starts_with(unit)).unwrap_or_default();
        let number: u32 = number.parse().or_else(|_| unsupported(format!("{text} is no time")))?;
        (rest, total) = (
            after[unit.len()..].trim_start(),
            total.saturating_add(factor.saturating_mul(number.into())),
        );
    }
    Ok(total.div_ceil(SECOND))
}
