//! Replaces the variables of templates. Their values come from clients, so each byte that has a
//! meaning in the surrounding text is percent-encoded.

use http_codec::write::{Scheme, decimal};
use routing::config::template::{Part, Template, Variable};
use routing::route::query;

use super::edits::push_query;
use crate::auth::RuleAuth;
use crate::views::ClientRequest;

/// The part of a message into which a template is rendered. Determines which bytes of its variables
/// are percent-encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Syntax {
    HeaderValue,
    Authority,
    Path,
    /// A path in which `${search}` and `${request.uri}` begin the query.
    Target,
    Query,
    /// A string of a script, in which no byte has a meaning.
    Raw,
}

/// Renders a template into `out`, taking its variables from the request. `group` returns the text
/// of a regex capture group in the path.
pub(crate) fn render<'g>(
    template: &Template,
    (request, syntax): (&ClientRequest<'_>, Syntax),
    group: impl Fn(u8) -> &'g [u8],
    out: &mut Vec<u8>,
) {
    let is_url = syntax != Syntax::HeaderValue && template.is_url();
    write_parts((&template.0, is_url), (request, syntax), group, out);
}

/// Like [`render`], for a part of a template that is no URL.
pub(super) fn render_parts<'g>(
    parts: &[Part],
    context: (&ClientRequest<'_>, Syntax),
    group: impl Fn(u8) -> &'g [u8],
    out: &mut Vec<u8>,
) {
    write_parts((parts, false), context, group, out);
}

fn write_parts<'g>(
    (parts, is_url): (&[Part], bool),
    (request, syntax): (&ClientRequest<'_>, Syntax),
    group: impl Fn(u8) -> &'g [u8],
    out: &mut Vec<u8>,
) {
    for part in parts {
        let mut writer = Writer { out, syntax, is_encoded: true };
        match part {
            Part::Text(text) => writer.out.extend_from_slice(text.as_bytes()),
            Part::Group(number) => {
                if is_url {
                    end_authority(writer.out, group(*number));
                }
                writer.write(group(*number));
            }
            Part::Variable(variable) => writer.variable(variable, request),
        }
    }
}

/// Renders the parameters that a query template adds, without its copy of the client's `${query}`.
pub(super) fn render_added_query<'g>(
    template: &Template,
    request: &ClientRequest<'_>,
    group: impl Fn(u8) -> &'g [u8],
    out: &mut Vec<u8>,
) {
    for part in &template.0 {
        let mut writer = Writer { out, syntax: Syntax::Query, is_encoded: true };
        match part {
            Part::Text(text) => writer.out.extend_from_slice(text.as_bytes()),
            Part::Group(number) => writer.write(group(*number)),
            Part::Variable(Variable::Query) => {}
            Part::Variable(variable) => writer.variable(variable, request),
        }
    }
}

/// Appends the value of a variable for a script. Returns `false` if the request lacks it.
pub(crate) fn read_variable(
    variable: &Variable,
    request: &ClientRequest<'_>,
    out: &mut Vec<u8>,
) -> bool {
    let start = out.len();
    Writer { out, syntax: Syntax::Raw, is_encoded: true }.variable(variable, request);
    if out.len() > start {
        return true;
    }

    match variable {
        Variable::Header(name) => request.header(name.as_bytes()).is_some(),
        Variable::Claim(name) => request.identity.claim(name.as_bytes()).next().is_some(),
        Variable::QueryParameter(name) => {
            query::values(request.query.unwrap_or_default(), name.as_bytes()).next().is_some()
        }
        Variable::Var(name) => {
            request.scripts.is_some_and(|it| it.read_var(name.as_bytes(), |_| {}))
        }
        Variable::Consumer | Variable::ClientIdentity | Variable::PreviousResponse(_) => false,
        _ => true,
    }
}

/// Whether a template has a part of the caller's identity that is missing or empty. In a path or a
/// host, the client's own text would take its place, as in `/t//acme/x` for `/t/${claim:org}/`. In
/// a query, backends take an empty value for none, or use the client's parameter of that name.
pub(super) fn lacks_identity(
    template: &Template,
    request: &ClientRequest<'_>,
    auth: &RuleAuth,
) -> bool {
    let identity = request.identity;
    template.0.iter().any(|part| match part {
        Part::Variable(Variable::Consumer) => identity.consumer().is_empty(),
        Part::Variable(Variable::ClientIdentity) => request.identities.is_empty(),
        Part::Variable(Variable::Claim(name)) => identity.has_claim(name.as_bytes(), b""),
        Part::Variable(Variable::Header(name)) => {
            auth.is_set_by_service(name.as_bytes())
                && identity.header(name.as_bytes()).all(<[u8]>::is_empty)
        }
        _ => false,
    })
}

/// Adds a slash to a URL that ends with its host, so that `next` cannot extend that host.
pub(super) fn end_authority(url: &mut Vec<u8>, next: &[u8]) {
    let ends_with_host = url.iter().filter(|byte| **byte == b'/').count() == 2
        && url.last().is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b']');
    if ends_with_host && next.first().is_some_and(|byte| *byte != b'/') {
        url.push(b'/');
    }
}

struct Writer<'a> {
    out: &'a mut Vec<u8>,
    syntax: Syntax,
    /// Whether the variable's value comes from a URL, and so is already percent-encoded.
    is_encoded: bool,
}

impl Writer<'_> {
    fn variable(&mut self, variable: &Variable, request: &ClientRequest<'_>) {
        self.is_encoded = matches!(
            variable,
            Variable::Path | Variable::Query | Variable::Search | Variable::RequestUri
        );
        match variable {
            Variable::ClientAddress => self.write(request.client_address),
            Variable::ClientIdentity => {
                self.write(request.identities.first().map_or(b"", |name| name.as_bytes()));
            }
            Variable::ClientCertificate(field) => {
                self.write(request.client_auth.map_or("", |auth| auth.field(*field)).as_bytes());
            }
            Variable::Consumer => self.write(request.identity.consumer()),
            Variable::Claim(name) => {
                for (n, value) in request.identity.claim(name.as_bytes()).enumerate() {
                    self.write(if n > 0 { b"," } else { b"" });
                    self.write(value);
                }
            }
            Variable::Header(name) => {
                let is_cookie = name.eq_ignore_ascii_case("cookie");
                let values = request
                    .headers(name.as_bytes())
                    .chain(request.identity.header(name.as_bytes()));
                for (n, value) in values.enumerate() {
                    if n > 0 {
                        self.write(if is_cookie { b"; " } else { b", " });
                    }
                    self.write(value);
                }
            }
            Variable::QueryParameter(name) => {
                let mut values = query::values(request.query.unwrap_or_default(), name.as_bytes());
                query::decoded(values.next().unwrap_or_default()).for_each(|byte| self.push(byte));
            }
            Variable::Query if self.syntax == Syntax::Query => {
                self.out.extend_from_slice(request.query.unwrap_or_default());
            }
            Variable::Query => self.write(request.query.unwrap_or_default()),
            Variable::Method => self.write(request.head.name.of(request.bytes)),
            Variable::Path => self.write(request.path),
            Variable::Route => self.write(request.route),
            Variable::Host => {
                let host = request.head.host.of(request.bytes);
                host.iter().for_each(|byte| self.push(byte.to_ascii_lowercase()));
            }
            Variable::Port => {
                let default = if request.scheme == Scheme::Https { 443 } else { 80 };
                decimal(self.out, request.port.unwrap_or(default).into());
            }
            Variable::Scheme => self.write(request.scheme.name()),
            Variable::RequestId => self.write(request.id),
            Variable::RequestUri => {
                self.write(request.uri.path);
                self.search(request.uri.query);
            }
            Variable::Search => self.search(request.query),
            Variable::PreviousResponse(name) => {
                let value =
                    request.previous_response.and_then(|it| it.named(name.as_bytes()).next());
                self.write(value.unwrap_or_default());
            }
            Variable::Var(name) => {
                if let Some(scripts) = request.scripts {
                    scripts.read_var(name.as_bytes(), |value| self.write(value));
                }
            }
        }
    }

    fn search(&mut self, query: Option<&[u8]>) {
        match query {
            Some(_) if self.syntax == Syntax::Target => push_query(self.out, query),
            Some(query) => {
                self.push(b'?');
                self.write(query);
            }
            None => {}
        }
    }

    fn write(&mut self, value: &[u8]) {
        value.iter().for_each(|byte| self.push(*byte));
    }

    fn push(&mut self, byte: u8) {
        let is_url_byte = |delimiters: &[u8]| {
            byte.is_ascii_graphic()
                && !delimiters.contains(&byte)
                && (byte != b'%' || self.is_encoded)
        };
        let is_literal = match self.syntax {
            Syntax::HeaderValue => byte == b'\t' || !byte.is_ascii_control(),
            Syntax::Authority => byte.is_ascii_alphanumeric() || b"-._~:[]".contains(&byte),
            Syntax::Path | Syntax::Target => is_url_byte(b"?#\\"),
            Syntax::Query => is_url_byte(b"&+;#\\"),
            Syntax::Raw => true,
        };
        if is_literal {
            return self.out.push(byte);
        }
        let digit = |value: u8| b"0123456789ABCDEF"[usize::from(value)];
        self.out.extend_from_slice(&[b'%', digit(byte >> 4), digit(byte & 15)]);
    }
}
