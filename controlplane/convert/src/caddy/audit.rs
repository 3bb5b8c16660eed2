//! Reports the arguments, options and matchers of a Caddyfile that are ignored, or that no test
//! compares with Caddy.

use super::directives::split_matcher;
use crate::arguments::{self, Arguments, is_in};
use crate::report::{Directive, Report};

const ARGUMENTS: [Arguments; 12] = [
    Arguments::new("encode", 0, "gzip zstd").uncompared("br"),
    Arguments::new("gzip zstd br", 0, "").tuning("*"),
    Arguments::new("precompressed", 0, "gzip br zstd"),
    Arguments::new("transport", 0, "http *"),
    Arguments::new("versions", 0, "1.1").uncompared("h2c").tuning("2 3"),
    Arguments::new("lb_policy", 0, "ip_hash uri_hash header *").uncompared("client_ip_hash"),
    Arguments::new("uri", 0, "strip_prefix strip_suffix replace path_regexp *"),
    Arguments::new("redir", 0, "temporary permanent *"),
    Arguments::new("basicauth", 0, "bcrypt *"),
    Arguments::new("protocol", 0, "http https *").uncompared("grpc"),
    Arguments::new("remote_ip", 0, "private_ranges *"),
    Arguments::new("auto_https", 0, "off *").uncompared("disable_certs disable_redirects"),
];

/// The blocks whose lines are options or matchers, each with those that a test compares. The global
/// options have no name.
const OPTIONS: [(&str, &str); 12] = [
    ("", "auto_https default_bind"),
    ("servers tls lb_policy try_files", ""),
    ("reverse_proxy", "to transport header_up header_down rewrite lb_policy trusted_proxies"),
    ("forward_auth", "uri copy_headers header_up"),
    ("transport", "versions"),
    ("file_server", "root index precompressed hide"),
    ("file", "root try_files try_policy"),
    ("encode", "gzip zstd minimum_length"),
    ("request_body", "max_size"),
    ("respond", "body"),
    ("error", "message"),
    ("@* not", MATCHERS),
];

const MATCHERS: &str = "not path path_regexp method host protocol header header_regexp query remote_ip file expression";

/// Blocks whose lines are names of the user's choice, or settings of the log.
const FREE_FORM: &str = "header map vars basic_auth basicauth copy_headers log";

/// Audits `directive` and those within it. Call this after the conversion, whose messages it does
/// not repeat.
pub(super) fn audit(directive: &Directive, report: &Report) {
    if directive.name.starts_with('@') || directive.name == "not" {
        // The arguments are a single matcher, to which the block belongs.
        if let Some((name, args)) = directive.args.split_first() {
            let matcher = Directive { name: name.clone(), args: args.into(), ..directive.clone() };
            return audit_option(&matcher, MATCHERS, report);
        }
    }
    arguments::audit(&ARGUMENTS, directive, &split_matcher(directive).1, report);
    if is_in(FREE_FORM, &directive.name) {
        return;
    }
    let is_own = |names: &str| names == directive.name || is_in(names, &directive.name);
    for inner in &directive.block {
        match OPTIONS.iter().find(|(names, _)| is_own(names)) {
            Some((_, compared)) => audit_option(inner, compared, report),
            None => audit(inner, report),
        }
    }
}

fn audit_option(option: &Directive, compared: &str, report: &Report) {
    if !is_in(compared, &option.name) && !report.mentions(option) {
        report.note(option, "no test compares it with Caddy");
    }
    audit(option, report);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::Compared;

    #[test]
    fn each_converted_argument_and_option_is_compared_with_caddy() {
        let compared = Compared::read("caddy");
        let options = OPTIONS.iter().flat_map(|(_, names)| names.split_whitespace());
        let mut missing = compared.missing(&ARGUMENTS);
        missing.extend(options.filter(|it| !compared.has_word(it)).map(String::from));
        assert!(missing.is_empty(), "no file in tests/convert has {missing:?}");
    }
}
