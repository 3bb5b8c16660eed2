//! Converts `basic_auth` and `forward_auth`.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use documents::resources::model::FRAMING_HEADERS;

use super::Converter;
use super::directives::State;
use super::handlers::{TUNING, with_upstream};
use crate::headers::check_name;
use crate::model::{Auth, ForwardAuth, HeaderChange};
use crate::report::{Directive, Unsupported, unsupported};
use crate::text::{Part, Template, Variable};

fn header(name: &str) -> Template {
    Template(vec![Part::Variable(Variable::Header(name.to_ascii_lowercase()))])
}

pub(super) fn basic_auth(
    directive: &Directive,
    args: &[&str],
    state: &mut State<'_>,
) -> Result<(), Unsupported> {
    let realm = match *args {
        [] | ["bcrypt"] => "restricted",
        ["bcrypt", realm] => realm,
        _ => return unsupported("the hashes must be bcrypt"),
    };
    let user = |line: &Directive| {
        // Older versions of Caddy have encoded the hashes.
        let decoded =
            BASE64_STANDARD.decode(line.first()).ok().and_then(|it| String::from_utf8(it).ok());
        let (name, hash) = (
            state.constant(&line.name)?,
            decoded.map_or_else(|| state.constant(line.first()), Ok)?,
        );
        match hash.starts_with("$2") && hash.len() == 60 && !name.contains(':') {
            true => Ok(format!("{name}:{hash}")),
            false => unsupported(format!("{name} has no bcrypt hash")),
        }
    };
    let users: Vec<_> = directive.block.iter().map(user).collect::<Result<_, _>>()?;
    if users.is_empty() {
        return unsupported("it has no user");
    }
    state.action.auth.push(Auth::basic(realm, users));
    Ok(())
}

impl Converter<'_> {
    pub(super) fn forward_auth(
        &self,
        directive: &Directive,
        args: &[&str],
        state: &mut State<'_>,
    ) -> Result<(), Unsupported> {
        let [(origin, _)] = &self.upstreams(directive, args, state)?.servers[..] else {
            return unsupported("the service must be one server");
        };
        let uri = state.constant(directive.children("uri").last().map_or("", Directive::first))?;
        if !origin.contains("://") || !uri.starts_with('/') {
            return unsupported("the service needs a TCP port and a uri");
        }
        if !state.action.request_headers.rules.is_empty() {
            return unsupported("it follows request headers that depend on conditions");
        }
        let mut forward = ForwardAuth { url: format!("{origin}{uri}"), ..ForwardAuth::default() };
        forward.request_headers.push(("Host".into(), header("host")));
        let earlier = state.action.request_headers.changes.iter();
        forward
            .request_headers
            .extend(earlier.map(|it| (it.name().into(), it.value().cloned().unwrap_or_default())));
        for option in &directive.block {
            match (&*option.name, &option.args()[..]) {
                ("uri" | "to" | "transport", _) => {}
                ("trusted_proxies", _) => self.pass_forwarding_headers(option)?,
                ("copy_headers", names) => {
                    let listed =
                        option.block.iter().flat_map(|it| [&*it.name].into_iter().chain(it.args()));
                    names
                        .iter()
                        .copied()
                        .chain(listed)
                        .try_for_each(|it| copy_header(it, &mut forward, state))?;
                }
                ("header_up", words) => {
                    let (name, value) = state.request_header_line(&with_upstream(words, origin))?;
                    if name.eq_ignore_ascii_case("host")
                        || !FRAMING_HEADERS.contains(&&*name.to_ascii_lowercase())
                    {
                        check_name(&name)?;
                        forward.request_headers.push((name, value.plain()?));
                    }
                }
                (name, _) if TUNING.split(' ').any(|it| it == name) => self.report.tuning(option),
                (name, _) => return unsupported(format!("its option {name} has no counterpart")),
            }
        }
        self.report.note(
            directive,
            "the service gets the query only in X-Forwarded-Uri; clients get 403 if it fails",
        );
        state.action.auth.push(Auth::Forward(forward));
        Ok(())
    }
}

/// Converts an argument of `copy_headers`: a name, or `FROM>TO`.
fn copy_header(
    names: &str,
    forward: &mut ForwardAuth,
    state: &mut State<'_>,
) -> Result<(), Unsupported> {
    let (from, to) = names.split_once('>').unwrap_or((names, names));
    check_name(from).and(check_name(to))?;
    forward.response_headers.push(from.into());
    let changes = &mut state.action.request_headers.changes;
    changes.retain(|it| !it.name().eq_ignore_ascii_case(to));
    if from != to {
        changes.extend([
            HeaderChange::Remove(from.into()),
            HeaderChange::Set(to.into(), header(from)),
        ]);
    }
    Ok(())
}
