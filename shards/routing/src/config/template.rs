//! Texts with variables such as `${client.address}`, in their parsed form.

#![forbid(unsafe_code)]

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

use crate::route::rewrite::CapturePattern;

/// The names of all template variables, for error messages and the reference documentation.
pub const VARIABLES: &str = "client.address, client.identity, client.consumer, claim:NAME, header:NAME, query:NAME, query, \
    method, path, route, host, port, scheme, search, request.uri, request.id, var:NAME or previousResponse:NAME";

/// A text whose variables are replaced for each request.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Template(pub Vec<Part>);

/// One part of a [`Template`]: literal text, a capture group or a variable.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// Literal text.
    Text(String),
    /// A capture group of a regular expression. 0 is the whole match.
    Group(u8),
    /// An attribute of the request.
    Variable(Variable),
}

/// An attribute of a request.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Variable {
    /// The client's IP address.
    ClientAddress,
    /// The first subject alternative name in the client's TLS certificate.
    ClientIdentity,
    /// The name of the authenticated caller: the token's subject, the API key's name or the user
    /// name.
    Consumer,
    /// A claim of the request's token. The elements of a list are joined by commas.
    Claim(String),
    /// The values of a request header.
    Header(String),
    /// The first value of a query parameter, decoded.
    QueryParameter(String),
    /// The whole query, without its question mark.
    Query,
    /// The request method.
    Method,
    /// The normalized path, before any rewrite.
    Path,
    /// The route's `namespace/name`.
    Route,
    /// The host in lower case, without a port.
    Host,
    /// The port that the client has used.
    Port,
    /// The request scheme: `http` or `https`.
    Scheme,
    /// The value of `X-Request-Id`.
    RequestId,
    /// The query with its question mark. Empty without a query.
    Search,
    /// The path and the query, as the client has sent them.
    RequestUri,
    /// A header of the backend's response that has routed the request again.
    PreviousResponse(String),
    /// A value that a Lua filter has set with `req.set_var`.
    Var(String),
    /// A part of the client's certificate, on a host with its own client CA. Only the rules of
    /// Ingresses have it; documents cannot name it.
    ClientCertificate(CertificateField),
}

/// A part of a client's certificate, in the format of nginx's `$ssl_client_` variables.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateField {
    /// `SUCCESS`, or `NONE` without a certificate.
    Verification,
    /// The subject's distinguished name (RFC 4514).
    Subject,
    /// The issuer's distinguished name (RFC 4514).
    Issuer,
    /// The whole certificate in percent-encoded PEM.
    EscapedPem,
}

/// Why a text is not a valid template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TemplateError {
    /// A `${` has no `}`.
    Unclosed,
    /// No variable has this name.
    UnknownVariable(String),
    /// The regular expression has no group with this number.
    UnknownGroup(String),
}

impl Template {
    /// Parses a template. With a `pattern`, `$1`, `${1}` and `${name}` refer to its groups. `$$` is
    /// a dollar sign, and so is a `$` that begins no reference.
    ///
    /// # Errors
    /// See [`TemplateError`].
    pub fn parse(mut text: &str, pattern: Option<&CapturePattern>) -> Result<Self, TemplateError> {
        let mut template = Self::default();
        while let Some((literal, rest)) = text.split_once('$') {
            template.push_text(literal);
            let (name, rest) = match rest.as_bytes() {
                [b'{', ..] => rest[1..].split_once('}').ok_or(TemplateError::Unclosed)?,
                [b'0'..=b'9', ..] if pattern.is_some() => rest.split_at(1),
                _ => {
                    template.push_text("$");
                    text = rest.strip_prefix('$').unwrap_or(rest);
                    continue;
                }
            };
            template.0.push(reference(name, pattern)?);
            text = rest;
        }
        template.push_text(text);
        Ok(template)
    }

    /// Whether the template begins with the scheme of a URL.
    #[must_use]
    pub fn is_url(&self) -> bool {
        match &self.0[..] {
            [Part::Variable(Variable::Scheme), Part::Text(text), ..] => text.starts_with("://"),
            [Part::Text(text), ..] => text.starts_with("http://") || text.starts_with("https://"),
            _ => false,
        }
    }

    /// Whether the template has only literal text.
    #[must_use]
    pub fn is_literal(&self) -> bool {
        self.0.iter().all(|part| matches!(part, Part::Text(_)))
    }

    /// A template without variables.
    #[must_use]
    pub fn literal(text: &str) -> Self {
        let mut template = Self::default();
        template.push_text(text);
        template
    }

    /// The text of a template without variables.
    #[must_use]
    pub fn constant(&self) -> Option<&str> {
        match &self.0[..] {
            [] => Some(""),
            [Part::Text(text)] => Some(text),
            _ => None,
        }
    }

    /// Appends the fixed text of a template for a path: the path without anything of the client,
    /// such as `/.html` for `${path}.html`. A variable that is a whole inner segment becomes `_`.
    pub fn write_fixed_path(&self, out: &mut Vec<u8>) {
        out.push(b'/');

        let mut has_text = false;
        for text in self.texts() {
            let path = text.split('?').next().unwrap_or_default();

            match path.strip_prefix('/').filter(|_| out.ends_with(b"/")) {
                Some(rest) if has_text && !rest.is_empty() => {
                    out.push(b'_');
                    out.extend_from_slice(path.as_bytes());
                }
                Some(rest) => out.extend_from_slice(rest.as_bytes()),
                None => out.extend_from_slice(path.as_bytes()),
            }

            has_text = true;
            if path.len() < text.len() {
                break;
            }
        }
    }

    /// The fixed texts between the template's variables and groups.
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|part| match part {
            Part::Text(text) => Some(&**text),
            Part::Variable(_) | Part::Group(_) => None,
        })
    }

    /// The attributes of the request that the template reads.
    pub fn variables(&self) -> impl Iterator<Item = Variable> {
        self.0.iter().filter_map(|part| match part {
            Part::Variable(variable) => Some(variable.clone()),
            Part::Text(_) | Part::Group(_) => None,
        })
    }

    fn push_text(&mut self, text: &str) {
        match self.0.last_mut() {
            Some(Part::Text(last)) => last.push_str(text),
            _ if text.is_empty() => {}
            _ => self.0.push(Part::Text(text.into())),
        }
    }
}

fn reference(name: &str, pattern: Option<&CapturePattern>) -> Result<Part, TemplateError> {
    if let Some(group) = pattern.and_then(|pattern| pattern.group(name)) {
        return Ok(Part::Group(group));
    }
    let is_name = |name: &str| !name.is_empty() && name.bytes().all(|it| it.is_ascii_graphic());
    Ok(Part::Variable(match (name, name.split_once(':')) {
        (_, Some(("header", name))) if is_name(name) => Variable::Header(name.into()),
        (_, Some(("query", name))) if !name.is_empty() => Variable::QueryParameter(name.into()),
        (_, Some(("claim", name))) if !name.is_empty() => Variable::Claim(name.into()),
        (_, Some(("previousResponse", name))) if is_name(name) => {
            Variable::PreviousResponse(name.into())
        }
        (_, Some(("var", name))) if is_name(name) => Variable::Var(name.into()),
        ("client.consumer", _) => Variable::Consumer,
        ("client.address", _) => Variable::ClientAddress,
        ("client.identity", _) => Variable::ClientIdentity,
        ("query", _) => Variable::Query,
        ("method", _) => Variable::Method,
        ("path", _) => Variable::Path,
        ("route", _) => Variable::Route,
        ("host", _) => Variable::Host,
        ("port", _) => Variable::Port,
        ("scheme", _) => Variable::Scheme,
        ("request.id", _) => Variable::RequestId,
        ("request.uri", _) => Variable::RequestUri,
        ("search", _) => Variable::Search,
        _ if pattern.is_some() && name.parse::<u32>().is_ok() => {
            return Err(TemplateError::UnknownGroup(name.into()));
        }
        _ => return Err(TemplateError::UnknownVariable(name.into())),
    }))
}

impl Variable {
    /// The variable whose name stands between `${` and `}`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        match reference(name, None) {
            Ok(Part::Variable(variable)) => Some(variable),
            _ => None,
        }
    }
}

impl fmt::Display for Variable {
    /// Writes the name that stands between `${` and `}`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Claim(name) => return write!(f, "claim:{name}"),
            Self::Header(name) => return write!(f, "header:{name}"),
            Self::QueryParameter(name) => return write!(f, "query:{name}"),
            Self::PreviousResponse(name) => return write!(f, "previousResponse:{name}"),
            Self::Var(name) => return write!(f, "var:{name}"),
            Self::ClientAddress => "client.address",
            Self::ClientIdentity => "client.identity",
            Self::ClientCertificate(_) => "client.certificate",
            Self::Consumer => "client.consumer",
            Self::Query => "query",
            Self::Method => "method",
            Self::Path => "path",
            Self::Route => "route",
            Self::Host => "host",
            Self::Port => "port",
            Self::Scheme => "scheme",
            Self::RequestId => "request.id",
            Self::Search => "search",
            Self::RequestUri => "request.uri",
        })
    }
}

impl FromIterator<Part> for Template {
    /// Joins adjacent texts, and leaves out empty ones.
    fn from_iter<I: IntoIterator<Item = Part>>(parts: I) -> Self {
        let mut template = Self::default();
        for part in parts {
            match part {
                Part::Text(text) => template.push_text(&text),
                other => template.0.push(other),
            }
        }
        template
    }
}

impl fmt::Display for TemplateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unclosed => f.write_str("a ${ has no }; write $$ for a dollar sign"),
            Self::UnknownVariable(name) => {
                write!(f, "unknown variable '{}'; expected {VARIABLES}", name.escape_debug())
            }
            Self::UnknownGroup(number) => write!(f, "the pattern has no group {number}"),
        }
    }
}

impl std::error::Error for TemplateError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fixed_text_has_nothing_of_the_client() {
        let pattern = CapturePattern::new("(a)(b)").unwrap();

        for (text, expected) in [
            ("${path}.html", "/.html"),
            ("${path}/index.html", "/index.html"),
            ("$1", "/"),
            ("/$1/$2", "/"),
            ("/v1/$1?a=$2&b=/", "/v1/"),
            ("/users/$1/private", "/users/_/private"),
        ] {
            let mut path = Vec::new();
            Template::parse(text, Some(&pattern)).unwrap().write_fixed_path(&mut path);
            assert_eq!(str::from_utf8(&path), Ok(expected), "{text}");
        }
    }

    #[test]
    fn references_and_dollar_signs_are_told_apart() {
        let pattern = CapturePattern::new("/(a)/(?P<id>b)").unwrap();
        let text = |text: &str| Part::Text(text.into());
        let host = Part::Variable(Variable::Host);
        assert_eq!(
            Template::parse("$1 $$x $${host}${host}$", None),
            Ok(Template(vec![text("$1 $x ${host}"), host, text("$")]))
        );
        assert_eq!(
            Template::parse("/$12${id}${0}", Some(&pattern)),
            Ok(Template(vec![
                text("/"),
                Part::Group(1),
                text("2"),
                Part::Group(2),
                Part::Group(0)
            ]))
        );
        for (wrong, error) in [
            ("${host", TemplateError::Unclosed),
            ("$3", TemplateError::UnknownGroup("3".into())),
            ("${header:}", TemplateError::UnknownVariable("header:".into())),
        ] {
            assert_eq!(Template::parse(wrong, Some(&pattern)), Err(error));
        }
    }
}
