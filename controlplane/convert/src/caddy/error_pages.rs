//! Converts `handle_errors`.

use super::Converter;
use super::directives::State;
use crate::model::{Action, Auth, Handler, Matcher, Rule};
use crate::path_change::PathChange;
use crate::report::{Directive, Unsupported};
use crate::steps::{ErrorRoute, ErrorRoutes, ErrorStatus, Target};

/// The statuses of the errors that Caddy and Corelane produce themselves.
const OWN_ERRORS: [u16; 9] = [401, 403, 404, 405, 413, 500, 502, 503, 504];

fn takes(block: &Directive, status: u16) -> bool {
    block.args.iter().any(|it| *it == status.to_string() || *it == format!("{}xx", status / 100))
}

impl Converter<'_> {
    /// The routes for the errors of a handler: for the status `only`, or else for all that can occur.
    pub(super) fn error_routes(&self, state: &State<'_>, only: Option<u16>) -> ErrorRoutes {
        let mut routes: Vec<ErrorRoute> = Vec::new();
        let statuses = only.as_ref().map_or(&OWN_ERRORS[..], std::slice::from_ref);
        // The rejections of `forward_auth` are responses of its service, and no errors.
        let is_rejection = |status| match status {
            401 => state.action.auth.iter().all(Auth::is_forward),
            403 => state.action.auth.iter().any(Auth::is_forward),
            _ => false,
        };
        let is_error = |it: &u16| *it >= 400 && state.error.is_none();
        for status in statuses.iter().copied().filter(is_error) {
            if !state.action.auth.is_empty() && is_rejection(status) {
                continue;
            }
            let blocks = || state.address.block.children("handle_errors");
            let block = blocks()
                .find(|it| takes(it, status))
                .or_else(|| blocks().find(|it| it.args.is_empty()));
            let Some(route) = block.map(|block| self.error_route(block, state, status)) else {
                continue;
            };
            let is_same =
                |it: &&mut ErrorRoute| (&it.target, it.status) == (&route.target, route.status);
            match routes.iter_mut().find(is_same) {
                Some(same) => same.statuses.push(status),
                None => routes.push(route),
            }
        }
        ErrorRoutes { routes, ..ErrorRoutes::default() }
    }

    fn error_route<'a>(&self, block: &'a Directive, state: &State<'a>, status: u16) -> ErrorRoute {
        // The block gets the client's path, and the headers as earlier directives have left them.
        let state = State {
            action: Action {
                request_headers: state.action.request_headers.clone(),
                response_headers: state.action.response_headers.clone(),
                ..Action::default()
            },
            path: PathChange::Unchanged,
            is_rewritten: false,
            is_path_unknown: false,
            directories: Vec::new(),
            captures: None,
            error: Some(status),
            ..state.clone()
        };
        let rules = self.run_block(block, &[], state, &Matcher::all());
        let any = |test: &dyn Fn(&Handler) -> bool| {
            rules.iter().any(|Rule { action, .. }| test(&action.handler))
        };
        let has_own_status = any(&|it| match it {
            Handler::Respond { status: own, .. } => *own != status,
            Handler::Files(_) | Handler::Reroute(_) => false,
            Handler::Proxy(_) | Handler::Redirect(_) => true,
        });
        if has_own_status && any(&|it| matches!(it, Handler::Files(_))) {
            self.report
                .error(block, "its files get the status 200, since other handlers have their own");
        }
        ErrorRoute {
            statuses: vec![status],
            status: if has_own_status { ErrorStatus::Target } else { ErrorStatus::Original },
            keeps_method: any(&|it| matches!(it, Handler::Proxy(_))),
            target: Target::Rule(self.named.add(self.named.collapse(rules))),
        }
    }
}

/// Evaluates an expression that compares the status, as in `{err.status_code} in [404, 410]`.
pub(super) fn holds(expression: &str, status: u16) -> Result<bool, Unsupported> {
    let expression =
        expression.replace("{err.status_code}", "").replace("{http.error.status_code}", "");
    let comparison = |text: &str| {
        let (operator, numbers) = text.trim().split_once(' ')?;
        let numbers: Vec<u16> = numbers
            .split(',')
            .map(|it| it.trim_matches([' ', '[', ']']).parse().ok())
            .collect::<Option<_>>()?;
        let first = *numbers.first()?;
        let results = [
            ("==", status == first),
            ("in", numbers.contains(&status)),
            (">=", status >= first),
            ("<=", status <= first),
            ("<", status < first),
            (">", status > first),
        ];
        results.into_iter().find(|(it, _)| *it == operator).map(|(_, holds)| holds)
    };
    let all =
        |text: &str| text.split("&&").try_fold(true, |holds, it| Some(comparison(it)? && holds));
    let holds = expression.split("||").try_fold(false, |holds, it| Some(all(it)? || holds));
    holds.ok_or_else(|| Unsupported("an expression can only compare the status of an error".into()))
}
