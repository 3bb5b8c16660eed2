//! The syntax of nginx's directives, variables, sizes and times, which Ingress annotations and the
//! converter share.

mod parser;

pub use parser::{Directive, Parsed, SyntaxError, parse};
use routing::config::template::Variable;

/// The statuses to which `expires` applies, and `add_header` without `always`.
pub const SUCCESSES: [u16; 10] = [200, 201, 204, 206, 301, 302, 303, 304, 307, 308];

/// The headers that an `expires` directive sets. An empty value sets none.
#[derive(Debug, Default)]
pub struct Expiry {
    /// The value of `Cache-Control`.
    pub cache_control: String,
    /// The value of `Expires`, if it is constant.
    pub date: &'static str,
    /// The value of `Expires` as seconds from now.
    pub offset: String,
}

impl Expiry {
    /// Parses a keyword, or a time from now.
    pub fn parse(time: &str) -> Option<Self> {
        let (cache_control, date, offset) = match time {
            "off" | "" => return Some(Self::default()),
            "epoch" => ("no-cache".into(), "Thu, 01 Jan 1970 00:00:01 GMT", String::new()),
            "max" => ("max-age=315360000".into(), "Thu, 31 Dec 2037 23:55:55 GMT", String::new()),
            _ => match milliseconds(time.trim_start_matches(['-', '+']))?.div_ceil(1_000) {
                seconds @ 1.. if time.starts_with('-') => {
                    ("no-cache".into(), "", format!("-{seconds}"))
                }
                seconds => (format!("max-age={seconds}"), "", seconds.to_string()),
            },
        };
        Some(Self { cache_control, date, offset })
    }
}

/// Whether an included file is a standard one from a package or certbot, such as `mime.types`,
/// which holds no access rule.
pub fn is_stock_include(path: &str) -> bool {
    const NAMES: [&str; 7] = [
        "mime.types",
        "options-ssl-nginx.conf",
        "proxy_params",
        "fastcgi_params",
        "fastcgi.conf",
        "uwsgi_params",
        "scgi_params",
    ];
    NAMES.contains(&path.rsplit('/').next().unwrap_or(path))
}

/// Whether a word in the path of an included file suggests that it has access rules.
pub fn suggests_access_rules(path: &str) -> bool {
    const WORDS: &str = "allow allowed allowlist deny denied denylist whitelist blacklist blocklist \
        acl acls auth restrict restricted";
    let path = path.to_ascii_lowercase();
    let has = |word: &str| path.split(|it: char| !it.is_ascii_alphabetic()).any(|it| it == word);
    WORDS.split(' ').any(has) && !has("cors") && !has("origin")
}

/// Takes the next word from `rest`, with its quotes, and skips comments. `;`, `{` and `}` are words
/// of their own. So is an unclosed quote, so that it hides no directive.
fn next_word<'t>(rest: &mut &'t str) -> Option<&'t str> {
    loop {
        let text = rest.trim_start();
        let len = match text.chars().next()? {
            '#' => text.find('\n').unwrap_or(text.len()),
            ';' | '{' | '}' => 1,
            _ => word_len(text),
        };
        *rest = &text[len..];
        if !text.starts_with('#') {
            return Some(&text[..len]);
        }
    }
}

fn word_len(text: &str) -> usize {
    let quote = text.chars().next().filter(|it| matches!(it, '"' | '\''));
    let mut symbols = text.char_indices().skip(quote.is_some().into());
    while let Some((at, symbol)) = symbols.next() {
        match symbol {
            '\\' => drop(symbols.next()),
            _ if Some(symbol) == quote => return at + 1,
            _ if quote.is_some() => {}
            // The brace of `${name}` opens no block.
            '{' if text[..at].ends_with('$') => {}
            _ if symbol.is_whitespace() || symbol == ';' || symbol == '{' => return at,
            _ => {}
        }
    }
    if quote.is_some() { 1 } else { text.len() }
}

/// A word without its enclosing quotes.
fn unquoted(word: &str) -> &str {
    let inner = |quote| word.strip_circumfix(quote, quote);
    inner('"').or_else(|| inner('\'')).unwrap_or(word)
}

/// The value of a word: without its quotes, and with its escapes replaced.
fn value(word: &str) -> String {
    let (mut value, mut symbols) = (String::new(), unquoted(word).chars());
    while let Some(symbol) = symbols.next() {
        match (symbol, if symbol == '\\' { symbols.next() } else { None }) {
            (_, Some(plain @ ('"' | '\'' | '\\'))) => value.push(plain),
            (_, Some('t')) => value.push('\t'),
            (_, Some('r')) => value.push('\r'),
            (_, Some('n')) => value.push('\n'),
            (_, other) => value.extend([symbol].into_iter().chain(other)),
        }
    }
    value
}

/// The variable of templates that stands for one of nginx.
pub fn variable(name: &str) -> Option<Variable> {
    Some(match name {
        "scheme" => Variable::Scheme,
        "host" => Variable::Host,
        "server_port" => Variable::Port,
        "remote_addr" => Variable::ClientAddress,
        "request_method" => Variable::Method,
        "request_id" => Variable::RequestId,
        "request_uri" => Variable::RequestUri,
        "uri" | "document_uri" => Variable::Path,
        "args" | "query_string" => Variable::Query,
        "content_type" => Variable::Header("content-type".into()),
        _ => match name.split_once('_').filter(|(_, rest)| !rest.is_empty())? {
            ("http", header) => Variable::Header(header_name(header)),
            ("arg", parameter) => Variable::QueryParameter(parameter.into()),
            _ => return None,
        },
    })
}

/// The header that the end of a variable such as `$http_user_agent` names.
pub fn header_name(suffix: &str) -> String {
    suffix.replace('_', "-").to_ascii_lowercase()
}

/// Parses a time such as `90` or `1h30m` into milliseconds.
pub fn milliseconds(text: &str) -> Option<u64> {
    const SECOND: u64 = 1_000;
    const DAY: u64 = 86_400 * SECOND;
    let units = [
        ("ms", 1),
        ("s", SECOND),
        ("m", 60 * SECOND),
        ("h", 3_600 * SECOND),
        ("d", DAY),
        ("w", 7 * DAY),
        ("M", 30 * DAY),
        ("y", 365 * DAY),
        ("", SECOND),
    ];
    let (mut rest, mut total) = (text, 0_u64);
    loop {
        let (number, after) =
            rest.split_at(rest.find(|it: char| !it.is_ascii_digit()).unwrap_or(rest.len()));
        let (unit, factor) = units.into_iter().find(|(unit, _)| after.starts_with(unit))?;
        total = total.checked_add(factor.checked_mul(number.parse().ok()?)?)?;
        rest = after[unit.len()..].trim_start();
        if rest.is_empty() {
            return Some(total);
        }
    }
}

/// Splits the text after a dollar sign into the variable's name and the rest. The name of a capture
/// group is one digit.
pub fn split_variable(text: &str) -> (&str, &str) {
    if let Some(in_braces) = text.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
        return in_braces;
    }
    let end = match text.starts_with(|it: char| it.is_ascii_digit()) {
        true => Some(1),
        false => text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_'),
    };
    text.split_at(end.unwrap_or(text.len()))
}

/// Parses a size such as `10m` into bytes.
pub fn size(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    [("k", 10), ("m", 20), ("g", 30), ("", 0)].iter().find_map(|(unit, bits)| {
        lower.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(1 << bits)
    })
}
