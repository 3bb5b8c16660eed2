//! Converts the header sizes, the timeouts and the lifetime of DNS answers. A node has one value of
//! each, so all sites get the most generous one.

use routing::config::ProxySettings;

use super::scope::{seconds, size};
use crate::model::Conversion;
use crate::report::{Directive, Report, Unsupported};

/// Each directive with its field of ProxySettings, and the seconds that Corelane allows without it.
const TIMEOUTS: [(&str, &str, u64); 5] = [
    ("client_header_timeout", "headTimeout", 10),
    ("client_body_timeout", "bodyTimeout", 60),
    ("keepalive_timeout", "keepAliveTimeout", 75),
    ("send_timeout", "sendTimeout", 60),
    ("proxy_connect_timeout", "connectTimeout", 5),
];
/// The largest `maxHeadSize`.
const MAX_HEAD_BYTES: u64 = 1 << 20;
/// The default of `--dns-max-ttl`, in seconds.
const MAX_DNS_TTL: u64 = 300;

/// Whether a directive outside `upstream` is converted here.
pub(super) fn is_converted(directive: &Directive) -> bool {
    let name = directive.name.as_str();

    TIMEOUTS.iter().any(|(own, ..)| *own == name)
        || matches!(name, "large_client_header_buffers" | "proxy_buffer_size")
        || dns_lifetime(directive).is_some()
}

fn dns_lifetime(directive: &Directive) -> Option<&str> {
    let valid = directive.args.iter().find_map(|it| it.strip_prefix("valid="));
    valid.filter(|_| directive.name == "resolver")
}

/// Converts these directives in `block` and in its servers and locations.
pub(super) fn convert(block: &Directive, output: &mut Conversion, report: &Report) {
    for directive in &block.block {
        if matches!(directive.name.as_str(), "server" | "location") {
            convert(directive, output, report);
        } else if is_converted(directive)
            && let Some(note) = report.check(directive, apply(directive, output))
        {
            report.note(directive, note);
        }
    }
}

/// Applies one directive, and returns the note for it.
fn apply(directive: &Directive, output: &mut Conversion) -> Result<&'static str, Unsupported> {
    if let Some(lifetime) = dns_lifetime(directive) {
        let own = seconds(lifetime)?.max(1);
        if own < output.dns_max_ttl.unwrap_or(MAX_DNS_TTL) {
            output.dns_max_ttl = Some(own);
        }
        return Ok("all names get the shortest valid=; --dns replaces the system's name servers");
    }

    match TIMEOUTS.into_iter().find(|(name, ..)| directive.name == *name) {
        Some((_, field, default)) => {
            let own = seconds(directive.first())?;
            if own > output.timeouts.get(field).copied().unwrap_or(default) {
                output.timeouts.insert(field, own);
            }
        }
        None => {
            let own = head_bytes(directive)?.min(MAX_HEAD_BYTES);
            let default = ProxySettings::default().max_head_bytes.into();
            if own > output.max_head_bytes.unwrap_or(default) {
                output.max_head_bytes = Some(own);
            }
        }
    }

    Ok("all sites get the largest of these values, and at least Corelane's default")
}

/// The `maxHeadSize` that admits the heads which fit into the buffers of `directive`.
fn head_bytes(directive: &Directive) -> Result<u64, Unsupported> {
    match directive.args()[..] {
        // nginx allows a request line of one buffer, and Corelane one of a quarter of the head.
        [count, each] => Ok(size(count)?.max(4).saturating_mul(size(each)?)),
        _ => size(directive.first()),
    }
}
