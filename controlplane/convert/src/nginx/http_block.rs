//! What all sites of an nginx configuration share. It is collected once, so that converting a site
//! does not visit the others.

use std::collections::HashMap;

use super::scope::mentions;
use crate::report::Directive;

/// The parts of the `http` block that the conversion of a site needs.
pub(super) struct HttpBlock<'a> {
    /// The block without its servers, and without the upstreams that read no variable.
    pub(super) settings: Directive,
    pub(super) upstreams: HashMap<&'a str, &'a Directive>,
    /// Whether any directive reads `$request_method`.
    pub(super) reads_method: bool,
    /// Whether any block has `auth_request_set`.
    pub(super) has_auth_variables: bool,
}

impl<'a> HttpBlock<'a> {
    pub(super) fn of(http: &'a Directive) -> Self {
        let is_setting = |it: &&Directive| match it.name.as_str() {
            "server" => false,
            "upstream" => it.any_argument(&|argument| argument.contains('$')),
            _ => true,
        };
        let settings = Directive {
            line: http.line.clone(),
            name: http.name.clone(),
            args: Vec::new(),
            block: http.block.iter().filter(is_setting).cloned().collect(),
        };

        let mut upstreams = HashMap::new();
        for upstream in http.children("upstream") {
            upstreams.entry(upstream.first()).or_insert(upstream);
        }

        Self {
            settings,
            upstreams,
            reads_method: mentions(http, "request_method"),
            has_auth_variables: has_directive(http, "auth_request_set"),
        }
    }
}

fn has_directive(block: &Directive, name: &str) -> bool {
    block.block.iter().any(|it| it.name == name || has_directive(it, name))
}
