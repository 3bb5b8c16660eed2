//! Converts `auth_basic` and `auth_request`.

use std::collections::BTreeSet;

use documents::nginx::header_name;
use documents::resources::model::FRAMING_HEADERS;

use super::Converter;
use super::locations::{Kind, kind_of};
use super::scope::{Scope, mentions};
use super::script::steps;
use crate::encoded::Unit;
use crate::headers::check_name;
use crate::model::{Action, Auth, ForwardAuth, Handler, HeaderChange};
use crate::path_set::{PathSet, encode};
use crate::regex::for_path;
use crate::report::{Directive, Unsupported, unsupported};
use crate::text::{Part, Template, Text, Variable, uses_target};
use crate::{absolute, includes};

/// Keeps the headers of the authentication service from the backend, unless it sets them itself.
pub(super) fn hide_service_headers(action: &mut Action) {
    let (Handler::Proxy(_), changes) = (&action.handler, &mut action.request_headers.changes)
    else {
        return;
    };
    for auth in &action.auth {
        let Auth::Forward(forward) = auth else { continue };
        for name in &forward.response_headers {
            if changes.iter().all(|it| !it.name().eq_ignore_ascii_case(name)) {
                changes.push(HeaderChange::Remove(name.clone()));
            }
        }
    }
}

impl Converter<'_> {
    /// The authentication that the scope `access` requires. Its variables are added to `scope`. `None`
    /// if it cannot be converted.
    pub(super) fn authentication(
        &self,
        access: &Scope<'_>,
        scope: &mut Scope<'_>,
    ) -> Option<Vec<Auth>> {
        let denying = |reason| Unsupported(format!("{reason}; its requests are denied"));
        let setting = |name| access.setting(name).filter(|it| it.first() != "off");
        let mut all = Vec::new();
        // Without the file, nginx asks for no password.
        if let Some((basic, file)) = setting("auth_basic").zip(setting("auth_basic_user_file")) {
            all.push(self.report.check(basic, self.basic(access, basic, file).map_err(denying))?);
            let user = Text::of([Part::Variable(Variable::Consumer)]);
            scope.variables.insert("remote_user".into(), Ok(user));
        }
        if let Some(request) = setting("auth_request") {
            let forward = self.forward(scope, request).map_err(denying);
            all.push(Auth::Forward(self.report.check(request, forward)?));
        }
        let checks = all.len() + usize::from(!access.inherited(&["allow", "deny"]).is_empty());
        if let Some(satisfy) =
            access.setting("satisfy").filter(|it| it.first() == "any" && checks > 1)
        {
            self.report.error(satisfy, "a request must pass all checks, and not only one of them");
        }
        Some(all)
    }

    fn basic(
        &self,
        scope: &Scope<'_>,
        basic: &Directive,
        file: &Directive,
    ) -> Result<Auth, Unsupported> {
        let path = absolute(self.dir, &scope.constant(file.first())?);
        let text =
            includes::read(path.as_ref()).or_else(|it| unsupported(format!("{path}: {it}")))?;
        let (mut users, mut names) = (Vec::new(), BTreeSet::new());
        for line in text.lines().filter(|it| !it.starts_with('#')) {
            let mut fields = line.trim_end().split(':');
            let (Some(name), Some(hash)) = (fields.next(), fields.next()) else { continue };
            // nginx reads only the first line of a user, and takes blanks for a part of the name.
            if !names.insert(name) || name != name.trim() {
                continue;
            }
            if !["$apr1$", "$2a$", "$2b$", "$2y$"].iter().any(|it| hash.starts_with(it)) {
                let name = name.escape_debug();
                self.report.error(
                    file,
                    format!("{name} is left out, since the hash is not bcrypt or apr1"),
                );
            } else {
                users.push(format!("{name}:{hash}"));
            }
        }
        if users.is_empty() {
            return unsupported(format!("{path} has no usable user"));
        }
        self.report.note(
            file,
            "the hashes are copied into a Secret, so changes of the file have no effect",
        );
        Ok(Auth::basic(&scope.constant(basic.first())?, users))
    }

    fn forward(
        &self,
        scope: &mut Scope<'_>,
        request: &Directive,
    ) -> Result<ForwardAuth, Unsupported> {
        let uri = scope.constant(request.first())?;
        let locations = self.locations(&scope.of_server());
        let location = locations.iter().find(|it| it.paths.contains(encode(&uri)));
        let location = location.filter(|it| it.rejection.is_none() && !uri.contains('?'));
        let mut service =
            location.ok_or_else(|| Unsupported(format!("{uri} has no location")))?.scope.clone();
        for step in steps(service.block()) {
            let ("set", [name, value]) = (&*step.name, &step.args[..]) else {
                return unsupported(format!("the location of {uri} has {}", step.name));
            };
            service.variables.insert(name.trim_start_matches('$').into(), service.text(value));
        }
        if let Some(step) = steps(scope.server()).find(|it| may_divert(it, &uri)) {
            self.report.error(step, format!("it does not apply to the subrequest for {uri}"));
        }
        // No root has this file, so the idiom always leads to the named location.
        if let Some(["/dev/null", name]) =
            service.own(|it| it == "try_files").map(Directive::args).as_deref()
            && let Some(named) =
                service.server().children("location").find(|it| it.first() == *name)
            && steps(named).next().is_none()
        {
            service = service.of_server().enter(named);
        }
        let mut forward =
            ForwardAuth { url: self.service_url(&service, &uri)?, ..ForwardAuth::default() };
        for header in service.inherited(&["proxy_set_header"]) {
            let [name, value] = header.args()[..] else {
                return unsupported("wrong number of arguments");
            };
            let lower = name.to_ascii_lowercase();
            if lower == "host" || !FRAMING_HEADERS.contains(&&*lower) {
                check_name(name)?;
                forward.request_headers.push((name.into(), service_header(&service, &uri, value)?));
            }
        }
        for set in scope.inherited(&["auth_request_set"]) {
            let [name, value] = set.args()[..] else {
                return unsupported("wrong number of arguments");
            };
            let name = name.trim_start_matches('$');
            let text = match value.strip_prefix("$upstream_http_").map(header_name) {
                Some(header) if header == "set-cookie" => {
                    forward.passes_cookies |=
                        scope.inherited(&["add_header"]).iter().any(|it| mentions(it, name));
                    Ok(Text::default())
                }
                Some(header) => check_name(&header).map(|()| {
                    forward.response_headers.push(header.clone());
                    Text::of([Part::Variable(Variable::Header(header))])
                }),
                None => unsupported(format!("${name} is no header of the service's response")),
            };
            scope.variables.insert(name.into(), text);
        }
        self.report.note(
            request,
            "clients get the service's own rejections and redirects, cookies included, and 403 in place of 500 if it fails",
        );
        Ok(forward)
    }

    /// The URL to which the location `service` sends a subrequest for `uri`.
    fn service_url(&self, service: &Scope<'_>, uri: &str) -> Result<String, Unsupported> {
        let pass = service.own(|name| name == "proxy_pass");
        let pass =
            pass.ok_or_else(|| Unsupported(format!("the location of {uri} has no proxy_pass")))?;
        let url = service.constant(pass.first())?;
        let (scheme, address) = url.split_once("://").unwrap_or_default();
        let (server, path) = address.split_at(address.find('/').unwrap_or(address.len()));
        let target = match kind_of(service.block()) {
            _ if path.is_empty() => encode(uri),
            (Kind::Regex { .. }, _) => path.into(),
            _ if pass.first().contains('$') => path.into(),
            (_, prefix) => {
                format!("{path}{}", encode(uri.strip_prefix(prefix).unwrap_or_default()))
            }
        };
        match &self.backend(service, scheme, server)?.servers[..] {
            [(origin, _)] if origin.starts_with("http") => Ok(format!("{origin}{target}")),
            _ => unsupported("the service must be one server with a TCP port"),
        }
    }
}

/// Whether a step of a server may treat the subrequest for `uri` unlike the request that passed it.
fn may_divert(step: &Directive, uri: &str) -> bool {
    let matches = |regex: &str| {
        let paths = for_path(regex, false, Unit::Byte).and_then(PathSet::pattern);
        paths.is_ok_and(|it| it.contains(encode(uri)))
    };
    match &*step.name {
        "rewrite" => matches(step.first()),
        _ => mentions(step, "request_filename"),
    }
}

/// Converts the value of a header of the subrequest for `uri`, which has no query.
fn service_header(service: &Scope<'_>, uri: &str, value: &str) -> Result<Template, Unsupported> {
    let mut service = service.clone();
    service.variables.insert("uri".into(), Ok(Text::literal(uri)));
    let template = service.text(value)?.plain()?;
    if uses_target(&template) {
        unsupported(format!("{value} has no counterpart"))
    } else {
        Ok(template)
    }
}
