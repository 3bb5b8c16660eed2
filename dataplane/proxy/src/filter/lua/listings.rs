//! Builds the tables of headers, query parameters and cookies that scripts get.

use routing::route::query;

use super::calls::{Arguments, CallError, Returned};
use crate::scripting::ScriptTable;
use crate::views::Header;

/// Groups header lines by their names in lowercase.
pub(super) fn headers<'a>(lines: impl Iterator<Item = Header<'a>>) -> Returned {
    group(lines.map(|(name, value)| (name.to_ascii_lowercase(), value.to_vec())))
}

/// Groups the decoded parameters of a query. One without `=` has an empty value.
pub(super) fn parameters(text: &[u8]) -> Returned {
    let decoded = |text: &[u8]| query::decoded(text).collect::<Vec<u8>>();
    let parameters = text.split(|byte| *byte == b'&').filter(|it| !it.is_empty()).map(split_pair);

    group(parameters.map(|(name, value)| (decoded(name), decoded(value))))
}

/// Groups the cookies of a `Cookie` header. RFC 6265 defines no encoding, so none is removed.
pub(super) fn cookies(header: &[u8]) -> Returned {
    group(cookie_pairs(header).map(|(name, value)| (name.to_vec(), value.to_vec())))
}

/// Finds the first value of the cookie that the argument names in a `Cookie` header.
pub(super) fn cookie(arguments: Arguments<'_>, header: &[u8]) -> Result<Returned, CallError> {
    let name = arguments.one()?;
    let found = cookie_pairs(header).find(|(own, _)| *own == name);

    Ok(found.map_or(Returned::Nil, |(_, value)| {
        let start = value.as_ptr().addr() - header.as_ptr().addr();
        Returned::Part(start..start + value.len())
    }))
}

fn cookie_pairs(header: &[u8]) -> impl Iterator<Item = Header<'_>> {
    let pairs = header.split(|byte| *byte == b';').filter(|it| it.contains(&b'=')).map(split_pair);
    pairs.map(|(name, value)| (name.trim_ascii(), value.trim_ascii()))
}

fn split_pair(pair: &[u8]) -> Header<'_> {
    let mut parts = pair.splitn(2, |byte| *byte == b'=');
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

fn group(pairs: impl Iterator<Item = (Vec<u8>, Vec<u8>)>) -> Returned {
    let mut table = ScriptTable::new();
    for (name, value) in pairs {
        table.entry(name).or_default().push(value);
    }
    Returned::Table(table)
}
