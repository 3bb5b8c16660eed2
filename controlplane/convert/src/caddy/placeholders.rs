//! Converts the placeholders of a Caddyfile.

use super::directives::State;
use crate::received::is_dropped;
use crate::regex::group_names;
use crate::report::{Unsupported, unsupported};
use crate::text::{
    Input, PATH, Part, QUERY, REQUEST_URI, SEARCH, Test, Text, Variable, When, matching,
};

impl State<'_> {
    /// Converts a Caddyfile argument into a template, in which its placeholders become variables.
    pub(super) fn text(&self, argument: &str) -> Result<Text, Unsupported> {
        let (mut texts, mut rest) = (Vec::new(), argument);
        let is_name = |name: &str| {
            !name.is_empty()
                && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-?$".contains(c))
        };
        while let Some((before, after)) = rest.split_once('{') {
            // Other braces are text, as in JSON.
            let placeholder = after.split_once('}').filter(|(name, _)| is_name(name));
            let value =
                placeholder.map_or(Ok(Text::literal("{")), |(name, _)| self.placeholder(name))?;
            texts.extend([Text::literal(before), value]);
            rest = placeholder.map_or(after, |(_, rest)| rest);
        }
        Text::joined(texts.into_iter().chain([Text::literal(rest)]))
    }

    /// Like [`Self::text`], for a header. Before any rewrite, `{uri}` has the client's spelling.
    pub(super) fn value(&self, argument: &str) -> Result<Text, Unsupported> {
        match self.is_rewritten {
            true => self.text(argument),
            false => self.text(
                &argument
                    .replace("{uri}", "{orig_uri}")
                    .replace("{http.request.uri}", "{orig_uri}"),
            ),
        }
    }

    /// Expands an argument to a constant string. Fails if the argument depends on the request.
    pub(super) fn constant(&self, argument: &str) -> Result<String, Unsupported> {
        let text = self.text(argument)?;
        text.constant()
            .map(String::from)
            .ok_or_else(|| Unsupported(format!("{argument} depends on the request")))
    }

    fn placeholder(&self, name: &str) -> Result<Text, Unsupported> {
        if let Some((_, value)) = self.mapped.iter().rfind(|(own, _)| own == name) {
            return Ok(value.clone());
        }
        let variable = |it| Text::of([Part::Variable(it)]);
        let is_unset = |name| unsupported(format!("the environment variable {name} is not set"));
        let short = name.strip_prefix("http.request.").unwrap_or(name);
        Ok(match (short, short.split_once('.'), self.error) {
            ("uri", ..) => Text::of([PATH, SEARCH]),
            ("orig_uri", ..) => Text::of([REQUEST_URI]),
            ("path" | "uri.path", ..) => Text::of([PATH]),
            ("query" | "uri.query", ..) => Text::of([QUERY]),
            ("?query", ..) => Text::of([SEARCH]),
            ("host", ..) => variable(Variable::Host),
            ("scheme", ..) => variable(Variable::Scheme),
            ("method", ..) => variable(Variable::Method),
            ("hostport", ..) => variable(Variable::Header("host".into())),
            ("remote_host" | "remote.host" | "client_ip" | "http.vars.client_ip", ..) => {
                variable(Variable::ClientAddress)
            }
            ("uuid", ..) => variable(Variable::RequestId),
            ("http.auth.user.id", ..) => variable(Variable::Consumer),
            ("port" | "server_port", ..) => Text::literal(&self.address.port.to_string()),
            ("err.status_code" | "http.error.status_code", _, Some(status)) => {
                Text::literal(&status.to_string())
            }
            ("err.status_text" | "http.error.status_text", _, Some(status)) => {
                Text::literal(&String::from_utf8_lossy(http_codec::reason_phrase(status)))
            }
            (_, Some(("header", name)), _) => match name.to_ascii_lowercase() {
                // Templates do not see the headers that the proxy drops.
                name if name != "host" && is_dropped(&name) => {
                    Text::group(0, &matching(Input::Header(name), ".*"))
                }
                name => variable(Variable::Header(name)),
            },
            (_, Some(("query", name)), _) => variable(Variable::QueryParameter(name.into())),
            (_, Some(("env", name)), _) => {
                Text::literal(&std::env::var(name).or_else(|_| is_unset(name))?)
            }
            _ if name.starts_with("re.") || name.starts_with("http.regexp.") => self.group(name)?,
            _ if name.starts_with('$') => Text::literal(&is_unset(&name[1..])?),
            _ => return unsupported(format!("the placeholder {{{name}}} has no counterpart")),
        })
    }

    fn group(&self, placeholder: &str) -> Result<Text, Unsupported> {
        let name = placeholder.rsplit('.').next().unwrap_or_default();
        if let Some(source @ When { test: Test::Pattern(regex), .. }) = &self.captures
            && let Some((_, number)) = group_names(regex).iter().find(|(own, _)| own == name)
        {
            return Ok(Text::group(*number, source));
        }
        unsupported(format!("{{{placeholder}}} is no group of a path_regexp for the current path"))
    }
}
