//! String formats in documents, such as names, paths and durations. The rules are those of
//! Kubernetes and the Gateway API.

use std::net::IpAddr;

use base::time::Nanos;
use routing::config::access::Network;
use routing::config::{RoutePathError, route_path};
use routing::route::selector::Selector;

use super::schema::Format;

/// Whether `text` is a DNS label (RFC 1123 section 2.1), in lowercase as Kubernetes requires.
fn is_label(text: &str) -> bool {
    text.len() <= 63 && has_label_syntax(text)
}

fn has_label_syntax(text: &str) -> bool {
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    !text.is_empty() && text.chars().all(inner) && !text.starts_with('-') && !text.ends_with('-')
}

/// Maximum length of a DNS name (RFC 1035 section 2.3.4, without the root).
const MAX_NAME: usize = 253;

fn is_subdomain(text: &str) -> bool {
    text.len() <= MAX_NAME && text.split('.').all(is_label)
}

/// Whether `text` is a valid object name. Kubernetes limits the total length, but not that of each
/// dot-separated part.
fn is_object_name(text: &str) -> bool {
    text.len() <= MAX_NAME && text.split('.').all(has_label_syntax)
}

/// Whether `text` is an HTTP token (RFC 9110 section 5.6.2).
fn is_token(text: &str) -> bool {
    let special = |c: char| "!#$%&'*+-.^_`|~".contains(c);
    (1..=256).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || special(c))
}

/// The format of an object name.
pub static NAME: Format = Format {
    expect: "a name of lowercase letters, digits, dashes and dots (RFC 1123), as in shop",
    accepts: is_object_name,
};

/// The format of a section name, such as that of a listener or rule.
pub static SECTION: Format = Format {
    expect: "a name of lowercase letters, digits, dashes and dots (RFC 1123), as in web",
    accepts: is_object_name,
};

/// The format of a port name (a DNS label).
pub(crate) static LABEL: Format = Format {
    expect: "at most 63 lowercase letters, digits and dashes, as in http",
    accepts: is_label,
};

/// The format of a port name that may be empty, for an unnamed port.
pub(crate) static PORT_NAME: Format =
    Format { expect: LABEL.expect, accepts: |text| text.is_empty() || is_label(text) };

/// The format of a namespace name. Empty means the default namespace.
pub(crate) static NAMESPACE: Format =
    Format { expect: NAME.expect, accepts: |text| text.is_empty() || is_subdomain(text) };

/// The format of a listener's or route's hostname.
pub static HOSTNAME: Format = Format {
    expect: "a DNS name in lowercase letters without a port, as in example.com or *.example.com",
    accepts: |text| {
        let rest = text.strip_prefix("*.").unwrap_or(text);
        is_subdomain(rest) && text.len() <= MAX_NAME && text.parse::<IpAddr>().is_err()
    },
};

/// The format of a server's DNS name or IP address.
pub(crate) static HOST: Format = Format {
    expect: "a DNS name in lowercase letters or an IP address, as in shop.internal",
    accepts: |text| is_subdomain(text) || text.parse::<IpAddr>().is_ok(),
};

/// The format that accepts any non-empty string.
pub(crate) static ANY: Format =
    Format { expect: "a text of at most 4096 bytes", accepts: |t| (1..=4096).contains(&t.len()) };

/// The format of a command-line argument.
pub(crate) static ARGUMENT: Format = Format {
    expect: "a text of at most 131072 bytes without NUL",
    accepts: |text| text.len() <= 131_072 && !text.contains('\0'),
};

/// The format of a `withItems` item, which must be valid as a header value and as an environment
/// variable.
pub(crate) static ITEM: Format = Format {
    expect: "a text of 1 to 1024 visible characters of ASCII, blanks within",
    accepts: |text| {
        (1..=1_024).contains(&text.len())
            && text.trim() == text
            && text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
    },
};

/// The format of an HTTP job's request body.
pub(crate) static BODY: Format =
    Format { expect: "a text of at most 1 MiB", accepts: |text| text.len() <= 1 << 20 };

/// The format of a command's working directory.
pub(crate) static DIRECTORY: Format = Format {
    expect: "a path that begins with /, as in /srv/shop",
    accepts: |text| text.starts_with('/') && text.len() < 4_096 && !text.contains('\0'),
};

/// The format of a file path on the node.
pub(crate) static FILE: Format = Format {
    expect: "the path of a file, as in /etc/ssl/shop.pem",
    accepts: |text| (1..4_096).contains(&text.len()) && !text.contains(char::is_control),
};

/// Parses a CPU count (`2`, `0.5` or `500m`) into millicores, at least 10.
#[must_use]
pub fn processors(text: &str) -> Option<u32> {
    let thousandths = match text.strip_suffix('m') {
        Some(thousandths) => thousandths.parse().ok(),
        None => {
            let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
            let fraction = format!("{:0<3}", fraction.trim_end_matches('0'));
            let is_exact =
                fraction.len() == 3 && fraction.bytes().all(|byte| byte.is_ascii_digit());
            let fraction: u32 = fraction.parse().ok().filter(|_| is_exact)?;
            whole.parse::<u32>().ok()?.checked_mul(1_000)?.checked_add(fraction)
        }
    };
    thousandths.filter(|thousandths| (10..=4_096_000).contains(thousandths))
}

/// The format of an operating system user.
pub(crate) static USER: Format = Format {
    expect: "the name of a user, or its number in quotes",
    accepts: |text| {
        let good = |c: char| c.is_ascii_alphanumeric() || "._-$".contains(c);
        (1..=256).contains(&text.len()) && text.chars().all(good)
    },
};

/// The format of a header value without surrounding whitespace, as after parsing (RFC 9110 section
/// 5.5).
pub static HEADER_VALUE: Format = Format {
    expect: "a text of at most 4096 bytes without blanks at its ends and control characters, \
             which no header's value has once it is received",
    accepts: |text| {
        let inner = |byte| byte == b'\t' || (byte >= b' ' && byte != 0x7f);
        let trimmed = text.trim_matches([' ', '\t']);
        (ANY.accepts)(text) && trimmed.len() == text.len() && text.bytes().all(inner)
    },
};

/// The format of an HTTP header name.
pub static HEADER: Format =
    Format { expect: "the name of a header, as in X-Version", accepts: is_token };

/// The format of the name in a header match.
pub(crate) static MATCHED_HEADER: Format = Format {
    expect: "the name of a header, as in X-Version, or :method, :path, :query, :any:NAME or :all:NAME",
    accepts: |text| match Selector::parse(text.as_bytes()) {
        Selector::Header(name) | Selector::AnyLine(name) | Selector::AllLines(name) => {
            str::from_utf8(name).is_ok_and(is_token)
        }
        Selector::Method | Selector::Target | Selector::Query => true,
    },
};

/// The format of a query parameter name.
pub(crate) static PARAMETER: Format =
    Format { expect: "the name of a query parameter, as in version", accepts: is_token };

/// The format of a route match's path, as the Gateway API allows it. Further checks follow when the
/// route is parsed.
pub(crate) static PATH: Format = Format {
    expect: "a path that begins with /, of at most 1024 bytes and 31 segments, none of them empty, \
             . or .., without %2F and #",
    accepts: |text| !matches!(route_path(text), Err(RoutePathError::Syntax)),
};

/// The format of a path that replaces the whole request path.
pub static REPLACED_PATH: Format = Format {
    expect: "a path that begins with /, as in /shop, without ? and #",
    accepts: |text| text.starts_with('/') && is_path_part(text),
};

/// The format of a path that replaces the matched prefix.
pub(crate) static REPLACED_PREFIX: Format = Format {
    expect: "a path that begins with /, as in /shop, without ? and #; or nothing",
    accepts: |text| (text.is_empty() || text.starts_with('/')) && is_path_part(text),
};

fn is_path_part(text: &str) -> bool {
    let is_good = |byte: u8| byte.is_ascii_graphic() && !b"?#\\".contains(&byte);
    text.len() <= 1024 && text.bytes().all(is_good)
}

/// The format of a CORS origin (Fetch standard), optionally with a `*` in its host.
pub(crate) static ORIGIN: Format = Format {
    expect: "an origin as in https://example.com, https://*.example.com or http://localhost:3000; or *",
    accepts: |text| {
        let host = ["http://", "https://"].iter().find_map(|scheme| text.strip_prefix(scheme));
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]*".contains(&byte);
        let is_host = |host: &str| (1..=260).contains(&host.len()) && host.bytes().all(is_part);
        text == "*" || host.is_some_and(is_host) && text.matches('*').count() <= 1
    },
};

/// The format of a route match's path or path regex. Further checks follow when the route is
/// parsed.
pub(crate) static PATTERN: Format = Format {
    expect: "a path or a regular expression of at most 1024 bytes",
    accepts: |text| text.len() <= 1024,
};

/// The format of a health check's path and query, as sent on the wire.
pub(crate) static CHECKED_PATH: Format = Format {
    expect: "a path that begins with /, of at most 1024 visible ASCII characters without #",
    accepts: |text| {
        let is_visible = |byte: u8| byte.is_ascii_graphic() && byte != b'#';
        text.starts_with('/') && text.len() <= 1024 && text.bytes().all(is_visible)
    },
};

/// The format of a path prefix to match requests against.
pub(crate) static ROUTED_PATH: Format = Format {
    expect: "a path that begins with /, as in /admin, without ?, # and empty or dot segments",
    accepts: |text| route_path(text).is_ok(),
};

/// The format of a client IP address or CIDR network.
pub(crate) static NETWORK: Format = Format {
    expect: "an address, or a network from its beginning, as in 10.0.0.0/8",
    accepts: |text| text.parse::<Network>().is_ok(),
};

/// The format of an identity in a client certificate.
pub(crate) static IDENTITY: Format = Format {
    expect: "a name of a certificate, as in client.example.com or spiffe://example.com/ops",
    accepts: |text| {
        (1..=1024).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
    },
};

/// The format of a calling workload in an AccessPolicy.
pub(crate) static WORKLOAD: Format = Format {
    expect: "a service as in web, team/shop or team/*",
    accepts: |text| text.splitn(2, '/').all(|part| part == "*" || is_label(part)),
};

/// The format of a URI in a server certificate.
pub(crate) static CERTIFICATE_URI: Format = Format {
    expect: "a URI, as in spiffe://example.com/shop",
    accepts: |text| {
        let has_scheme = text.split_once("://").is_some_and(|(scheme, _)| !scheme.is_empty());
        has_scheme && (IDENTITY.accepts)(text)
    },
};

/// The format of the service name in a gRPC health check.
pub(crate) static GRPC_SERVICE: Format = Format {
    expect: "the name of a gRPC service, as in shop.v1.Cart",
    accepts: |text| text.len() <= 1024,
};

/// The format of a health check's `Host` header.
pub(crate) static CHECKED_HOST: Format = Format {
    expect: "a DNS name or an address, with a port or without, as in example.com:8080",
    accepts: |text| {
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
        (1..=260).contains(&text.len()) && text.bytes().all(is_part)
    },
};

/// The format of a duration: that of the Gateway API, and days.
pub(crate) static DURATION: Format = Format {
    expect: "a duration as in 500ms, 10s, 1h30m or 7d (up to four parts of at most five digits)",
    accepts: |text| duration(text).is_some(),
};

/// The format of a retention period: a duration or a number of days.
pub(crate) static RETENTION: Format = Format {
    expect: "a duration as in 90m, 12h or 30d",
    accepts: |text| retention(text).is_some(),
};

/// Parses a retention period in the format [`RETENTION`].
pub(crate) fn retention(text: &str) -> Option<Nanos> {
    whole_days(text).map(|days| Nanos(u64::from(days) * 24 * HOUR)).or_else(|| duration(text))
}

/// Parses a retention period that is only a number of days, such as `30d`.
pub(super) fn whole_days(text: &str) -> Option<u16> {
    text.strip_suffix('d').filter(|days| !days.starts_with('+'))?.parse().ok()
}

/// The format of a container image name. A leading dash is rejected, since the container engine
/// would read it as an option.
pub(crate) static IMAGE: Format = Format {
    expect: "a container image, as in alpine:3.20",
    accepts: |text| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
        text.len() <= 1_024
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.chars().all(is_allowed)
    },
};

/// The format of a rate limit's name, which appears in RESP keys and in headers.
pub(crate) static LIMIT: Format = Format {
    expect: "at most 63 letters, digits, dashes, dots and underscores, as in per-client",
    accepts: |text| {
        let good = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        (1..=63).contains(&text.len()) && text.chars().all(good)
    },
};

/// The format of a request attribute that serves as a key, such as a TrafficPolicy's `hashKey`.
pub(crate) static KEY: Format = Format {
    expect: "client.address, header:NAME, path or route",
    accepts: |text| match text.strip_prefix("header:") {
        Some(name) => is_token(name),
        None => matches!(text, "client.address" | "path" | "route"),
    },
};

/// The format of one component of a rate limit's key.
pub(crate) static LIMIT_KEY: Format = Format {
    expect: "client.address, client.identity, client.consumer, claim:NAME, header:NAME, query:NAME, \
             method, path or route",
    accepts: |text| match text.strip_prefix("query:").or(text.strip_prefix("claim:")) {
        Some(name) => (1..=128).contains(&name.len()),
        None => {
            (KEY.accepts)(text) || matches!(text, "method" | "client.identity" | "client.consumer")
        }
    },
};

/// The format of a rate limit's period.
pub(crate) static LIMIT_PERIOD: Format = Format {
    expect: "a duration as in 500ms, 10s, 1h30m or 7d (up to four parts of at most five digits), \
             day or month",
    accepts: |text| matches!(text, "day" | "month") || duration(text).is_some(),
};

/// The format of an endpoint's IP address or DNS name.
pub(crate) static ADDRESS: Format = Format {
    expect: "an IP address that can be connected to, as in 10.0.0.7 or fd00::7, not multicast, \
             broadcast or link-local in IPv6; or a DNS name in lowercase letters",
    accepts: |text| match text.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(IpAddr::V4(v4)) => !v4.is_multicast() && !v4.is_broadcast(),
        // Link-local addresses need an interface, which the format cannot express.
        Ok(IpAddr::V6(v6)) => !v6.is_multicast() && !v6.is_unicast_link_local(),
        Err(_) => is_server_name(text),
    },
};

/// Whether `text` is a lowercase DNS name of a backend. Underscores are allowed for containers and
/// SRV names (RFC 2782). A numeric last label indicates a mistyped IP address.
pub fn is_server_name(text: &str) -> bool {
    let text = text.strip_suffix('.').unwrap_or(text);
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    let is_part = |label: &str| {
        (1..=63).contains(&label.len()) && label.chars().all(inner) && !label.starts_with('-')
    };
    let is_number = |label: &str| label.chars().all(|c| c.is_ascii_digit());
    text.len() <= MAX_NAME
        && text.split('.').all(is_part)
        && text.rsplit('.').next().is_some_and(|last| !is_number(last))
}

/// Parses a size in Redis (512mb) or Kubernetes (512Mi) notation. A fraction and a space before the
/// unit are allowed. Rounds down to whole bytes.
#[must_use]
pub fn bytes(text: &str) -> Option<u64> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let unit = unit.trim_start_matches(' ').to_ascii_lowercase();
    let one = match unit.strip_suffix('b').filter(|rest| rest.ends_with('i')).unwrap_or(&unit) {
        "ki" => 1 << 10,
        "mi" => 1 << 20,
        "gi" => 1 << 30,
        "ti" => 1 << 40,
        unit => base::size::parse_bytes(&format!("1{unit}"))?,
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    // A fraction with too many digits for a u64 is rejected.
    let parts = 10_u64.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let (whole, fraction): (u64, u64) = (whole.parse().ok()?, fraction.parse().ok()?);
    if fraction > 0 && one == 1 {
        return None;
    }
    let rest = u128::from(fraction) * u128::from(one) / u128::from(parts);
    let sum = whole.checked_mul(one)?.checked_add(u64::try_from(rest).ok()?)?;
    // 0 means unlimited, so a tiny size must not round down to it.
    (sum > 0 || whole == 0 && fraction == 0).then_some(sum)
}

/// An hour in nanoseconds.
const HOUR: u64 = 3_600_000_000_000;

/// Writes a duration below 100,000 hours in the syntax of the Gateway API, which has no days.
pub(super) fn gateway_duration(mut millis: u64) -> String {
    let mut written = String::new();
    for (unit, length) in [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)] {
        if millis >= length {
            written += &format!("{}{unit}", millis / length);
            millis %= length;
        }
    }
    if written.is_empty() { "0s".into() } else { written }
}

/// Parses a Gateway API duration (GEP-2257), extended by days: one to four of
/// `[0-9]{1,5}(d|h|m|s|ms)`. A duration with days must fit [`gateway_duration`].
pub(crate) fn duration(text: &str) -> Option<Nanos> {
    const PARTS: usize = 4;
    let (mut rest, mut total) = (text, 0u64);
    for part in 0..=PARTS {
        if rest.is_empty() {
            let fits = total < 100_000 * HOUR || !text.contains('d');
            return (part > 0 && fits).then_some(Nanos(total));
        }
        let digits = rest.find(|c: char| !c.is_ascii_digit())?;
        let (number, after) = rest.split_at(digits);
        if !(1..=5).contains(&digits) {
            return None;
        }
        let unit = after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len());
        let nanos: u64 = match &after[..unit] {
            "d" => 24 * HOUR,
            "h" => HOUR,
            "m" => 60_000_000_000,
            "s" => 1_000_000_000,
            "ms" => 1_000_000,
            _ => return None,
        };
        // A part has at most 99,999 days, which is 8.6e18.
        total = total.checked_add(number.parse::<u64>().ok()? * nanos)?;
        rest = &after[unit..];
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(format: &Format, good: &[&str], bad: &[&str]) {
        good.iter().for_each(|text| assert!((format.accepts)(text), "'{text}' is one"));
        bad.iter().for_each(|text| assert!(!(format.accepts)(text), "'{text}' is none"));
    }

    #[test]
    fn formats() {
        let (longest, long) = ("a".repeat(253), "a".repeat(254));
        check(&NAME, &["a", "a-1.b", &longest], &["", "A", "-a", "a-", "a..b", "a_b", "ä", &long]);
        check(
            &HOSTNAME,
            &["a.com", "*.a.com", "localhost"],
            &["", "*", "*a.com", "a.*.com", "A.com", "1.2.3.4", "a.com.", "a.com:80", "::1"],
        );
        // The 253-byte limit also applies to the shortest name that a wildcard matches.
        let longest = "a.".repeat(124) + "com";
        check(
            &HOSTNAME,
            &[&format!("*.{longest}"), &format!("a.{longest}")],
            &[&format!("*.a{longest}"), &format!("aaa.{longest}")],
        );
        check(
            &PATH,
            &["/", "/a", "/a/", "/%41", "/a.b/..c", "/~a:@"],
            &["", "a", "//", "/a//b", "/%2Fa", "/a#b", "/a?b", "/%4", "/ä"],
        );
        check(
            &ADDRESS,
            &["10.0.0.7", "127.0.0.1", "fd00::7", "::1", "a.com", "my_shop", "_http._tcp.a.com."],
            &[
                "",
                "A.com",
                "10.0.0.256",
                "a..com",
                "10.0.0.7:80",
                "[::1]",
                "224.0.0.1",
                "255.255.255.255",
                "ff02::1",
                "::ffff:224.0.0.1",
                "fe80::1",
                "fe80::1%eth0",
            ],
        );
        check(&KEY, &["client.address", "header:X-Key", "path", "route"], &["", "header:", "ip"]);
        check(&LIMIT, &["per-client", "A.b_1"], &["", "a:b", "a%b", "a b", &long]);
    }

    #[test]
    fn numbers_of_processors() {
        for (text, expect) in [
            ("1", Some(1_000)),
            ("1.0", Some(1_000)),
            ("0.5", Some(500)),
            ("1.25", Some(1_250)),
            ("0.01", Some(10)),
            ("500m", Some(500)),
            ("0.5m", None),
            ("0.001", None),
            ("0.0105", None),
            ("1.+5", None),
            ("1e3", None),
            ("0", None),
            ("4097", None),
            ("99999999", None),
            ("-1", None),
            (".", None),
            ("", None),
        ] {
            assert_eq!(processors(text), expect, "{text}");
        }
    }

    #[test]
    fn amounts_of_memory() {
        for (text, expect) in [
            ("512Mi", Some(512 << 20)),
            ("512mib", Some(512 << 20)),
            ("4Gi", Some(4 << 30)),
            ("1Ki", Some(1024)),
            ("1Ti", Some(1 << 40)),
            ("512mb", Some(512 << 20)),
            ("7", Some(7)),
            ("Mi", None),
            ("512 MB", Some(512 << 20)),
            ("1.5Gi", Some(3 << 29)),
            ("0.25 gb", Some(1 << 28)),
            ("1.0", Some(1)),
            ("0", Some(0)),
            ("1.5", None),
            ("1.5.1Gi", None),
            (".5Gi", None),
            ("5.Gi", None),
            ("0.0001k", None),
            ("-1Gi", None),
            ("1 1Gi", None),
            ("1x", None),
            ("", None),
            ("99999999999Ti", None),
        ] {
            assert_eq!(bytes(text), expect, "{text}");
        }
    }

    #[test]
    fn durations() {
        let ms = |n: u64| Some(Nanos(n * 1_000_000));
        for (text, expect) in [
            ("0s", ms(0)),
            ("10ms", ms(10)),
            ("1h30m", ms(5_400_000)),
            ("1h1m1s1ms", ms(3_661_001)),
            ("99999h99999h99999h99999h", ms(399_996 * 3_600_000)),
            ("", None),
            ("1", None),
            ("s", None),
            ("1.5s", None),
            ("-1s", None),
            ("100000s", None),
            ("1s1s1s1s1s", None),
            ("1us", None),
            ("1d", ms(86_400_000)),
            ("1d12h", ms(129_600_000)),
            ("4166d", ms(4_166 * 86_400_000)),
            ("4167d", None),
            ("99999d99999d99999d", None),
            ("1w", None),
        ] {
            assert_eq!(duration(text), expect, "{text}");
        }
    }
}
