//! The filters that route a request again.

use routing::config::reroute_filters::{
    Candidate, ErrorRoute, ErrorRoutes, ErrorStatus, Otherwise, Reroute, RerouteTarget, TryFiles,
};
use routing::config::template::Template;
use routing::route::rewrite::CapturePattern;

use super::ModelReader;
use super::extension_filters::{file_access, nginx_variable, normal_prefix};
use super::filters::{is_true, statuses, text};
use super::header_rules::{Side, conditions};
use crate::resources::tree::{Node, shortened};

/// Reads the fields of one filter, whose templates may use the groups of its `pattern`.
struct Fields<'r, 'm> {
    pattern: Option<CapturePattern>,
    reader: &'r mut ModelReader<'m>,
}

pub(super) fn reroute(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<Reroute> {
    let target = Fields::new(path, node, reader)?.target(path, node)?;
    let when = conditions(path, node, Side::Request, reader)?;
    Some(Reroute { pattern: text(node, "pattern"), when, target })
}

pub(super) fn try_files(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<TryFiles> {
    let (reroutes, keeps_path) = (is_true(node, "reroute"), is_true(node, "keepPath"));
    if reroutes && keeps_path {
        reader.error(node.at, format!("{path}.keepPath: not with reroute"));
    }
    if reroutes && is_true(node, "keepSlashes") {
        reader.error(node.at, format!("{path}.keepSlashes: not with reroute"));
    }
    let when = conditions(path, node, Side::Request, reader)?;
    let mut fields = Fields::new(path, node, reader)?;
    let paths = node.get("paths").map_or(&[][..], Node::items).iter().enumerate();
    let candidates =
        paths.filter_map(|(n, it)| fields.candidate(&format!("{path}.paths[{n}]"), it));
    let candidates = candidates.collect();
    let otherwise = node.get("otherwise");
    Some(TryFiles {
        otherwise: otherwise.and_then(|it| fields.otherwise(&format!("{path}.otherwise"), it)),
        root: text(node, "root")?,
        strip_prefix: text(node, "stripPrefix")
            .and_then(|it| normal_prefix(&it))
            .unwrap_or_default(),
        pattern: text(node, "pattern"),
        candidates,
        when,
        access: file_access(node),
        keeps_path,
        keeps_slashes: is_true(node, "keepSlashes"),
        reroutes,
    })
}

pub(super) fn error_routes(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> ErrorRoutes {
    let mut fields = Fields { pattern: None, reader };
    let routes = node.get("routes").map_or(&[][..], Node::items).iter().enumerate();
    ErrorRoutes {
        routes: routes
            .filter_map(|(n, it)| fields.error_route(&format!("{path}.routes[{n}]"), it))
            .collect(),
        includes_backend_errors: is_true(node, "backendErrors"),
        is_recursive: is_true(node, "recursive"),
    }
}

impl<'r, 'm> Fields<'r, 'm> {
    /// `None` if the filter's `pattern` is invalid.
    fn new(path: &str, filter: &Node, reader: &'r mut ModelReader<'m>) -> Option<Self> {
        let Some(node) = filter.get("pattern") else { return Some(Self { pattern: None, reader }) };
        let source = node.text()?;
        let pattern = CapturePattern::new(source).inspect_err(|reason| {
            reader.error(node.at, format!("{path}.pattern: '{}' is {reason}", shortened(source)));
        });
        Some(Self { pattern: Some(pattern.ok()?), reader })
    }

    /// Reports an error, and returns `None`.
    fn reject<T>(&mut self, node: &Node, text: String) -> Option<T> {
        self.reader.error(node.at, text);
        None
    }

    fn template(&mut self, path: &str, node: &Node, source: &str) -> Option<Template> {
        if let Some(variable) = nginx_variable(&source.replace("$$", "")) {
            return self
                .reject(node, format!("{path}: expected $1, ${{name}} or $$, not {variable}"));
        }
        match Template::parse(source, self.pattern.as_ref()) {
            Ok(template) => Some(template),
            Err(error) => self.reject(node, format!("{path}: {error}")),
        }
    }

    fn target(&mut self, path: &str, node: &Node) -> Option<RerouteTarget> {
        let rule = text(node, "rule");
        let Some(new) = node.get("path") else {
            if node.get("rule").is_none() {
                return self.reject(node, format!("{path}: expected path or rule"));
            }
            return Some(RerouteTarget { rule, ..RerouteTarget::default() });
        };
        let (field, mut parts) = (format!("{path}.path"), new.text()?.splitn(2, '?'));
        let path = Some(self.template(&field, new, parts.next()?)?);
        let query = match parts.next() {
            Some(query) => Some(self.template(&field, new, query)?),
            None => None,
        };
        Some(RerouteTarget { path, query, rule })
    }

    fn candidate(&mut self, path: &str, node: &Node) -> Option<Candidate> {
        let source = node.text()?;
        if source.contains('?') {
            return self.reject(node, format!("{path}: the path of a file has no query"));
        }
        let directory = source.strip_suffix('/');
        let path = self.template(path, node, directory.unwrap_or(source))?;
        Some(Candidate { path, is_directory: directory.is_some() })
    }

    fn otherwise(&mut self, path: &str, node: &Node) -> Option<Otherwise> {
        let Some(status) = node.get("status") else {
            return self.target(path, node).map(Otherwise::Reroute);
        };
        if node.get("path").or(node.get("rule")).is_some() {
            return self.reject(status, format!("{path}.status: not with path or rule"));
        }
        u16::try_from(status.whole()?).ok().map(Otherwise::Status)
    }

    fn error_route(&mut self, path: &str, node: &Node) -> Option<ErrorRoute> {
        let (keeps_method, resends_body) =
            (is_true(node, "keepMethod"), is_true(node, "resendBody"));
        if resends_body && !keeps_method {
            return self
                .reject(node, format!("{path}.resendBody: means nothing without keepMethod"));
        }
        let statuses = statuses(node, "statuses");
        if statuses.contains(&304) {
            return self.reject(node, format!("{path}.statuses: 304 is not an error"));
        }
        let status = match node.get("status").map(|it| (it.text(), it.whole())) {
            None | Some((Some("Original"), _)) => ErrorStatus::Original,
            Some((Some("Target"), _)) => ErrorStatus::Target,
            Some((_, Some(status @ 200..600))) if !matches!(status, 204..=206 | 304) => {
                ErrorStatus::Fixed(status as u16)
            }
            Some(_) => {
                let expected = "expected Original, Target, or the status of a response with a body";
                return self.reject(node.get("status")?, format!("{path}.status: {expected}"));
            }
        };
        let target = self.target(path, node)?;
        Some(ErrorRoute { statuses, target, status, keeps_method, resends_body })
    }
}
