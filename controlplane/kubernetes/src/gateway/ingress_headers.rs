//! The headers that ingress-nginx sets, removes or obeys by default, for `--ingress-nginx-headers`.

use routing::config::extension_filters::{HeaderTemplate, RequestOptions};
use routing::config::filters::Filter;
use routing::config::input::Rule;
use routing::config::template::{Part, Template, Variable};

const HSTS: &str = "max-age=31536000; includeSubDomains";

/// Puts the headers before the rule's other filters, so that snippets can change them.
pub(super) fn add_defaults(rule: &mut Rule, is_https: bool) {
    let of = |variable| Template(vec![Part::Variable(variable)]);
    let filters = rule.filters.get_or_insert_default();
    let has_password = filters.auth.iter().any(|auth| auth.basic.is_some());
    let request = [
        ("X-Forwarded-Port", of(Variable::Port)),
        ("X-Forwarded-Scheme", of(Variable::Scheme)),
        ("X-Scheme", of(Variable::Scheme)),
        ("X-Original-Forwarded-For", of(Variable::Header("x-forwarded-for".into()))),
        ("Proxy", Template::default()),
    ];
    let request =
        request.into_iter().chain(has_password.then(|| ("Authorization", Template::default())));
    let response = is_https.then(|| ("Strict-Transport-Security".into(), Template::literal(HSTS)));
    let headers = HeaderTemplate {
        request: request.map(|(name, value)| (name.into(), value)).collect(),
        response: response.into_iter().collect(),
        added_response: Vec::new(),
    };
    filters.list.insert(0, Filter::HeaderTemplate(headers));
    if rule.is_grpc {
        return;
    }
    match filters.list.iter_mut().find(|it| matches!(it, Filter::RequestOptions(_))) {
        Some(Filter::RequestOptions(options)) => options.follows_accel_redirect = true,
        _ => {
            let options = RequestOptions { follows_accel_redirect: true, ..Default::default() };
            filters.list.push(Filter::RequestOptions(options));
        }
    }
}
