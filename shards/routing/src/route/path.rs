//! Path normalization for routing, rate limit keys and forwarding.
//!
//! The backend gets exactly the bytes that were matched, so a route's prefix cannot be evaded.
//! Route paths are normalized the same way. This is RFC 3986 section 6.2.2:
//!
//! - Percent-encoded unreserved characters are decoded (`/%61dmin` is `/admin`), and other
//!   encodings are upper-cased.
//! - Then `.` and `..` segments are resolved. Going above the root is an error.
//! - `//` and `%2F` are kept, as in Envoy. nginx decodes `%2F` for matching only.
//! - A `..` that only some servers would see is an error: next to an encoded slash or backslash
//!   (`/public/..%2Fadmin`), or with a parameter (`/public/..;/admin`, which servlet containers
//!   resolve).

#![forbid(unsafe_code)]

/// Why a path cannot be normalized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathError {
    /// The path has more `..` segments than segments before them.
    AboveRoot,
    /// The path has a `.` or `..` that only some servers would treat as a dot segment: next to an
    /// encoded slash or backslash, or followed by a `;parameter`.
    HiddenDots,
}

/// Returns `path` if it is already normal, otherwise its normal form in `scratch`. `path` must
/// start with a slash or be `*`, and have only complete percent-encodings.
///
/// # Errors
/// See [`PathError`].
pub fn normalize<'a>(path: &'a [u8], scratch: &'a mut Vec<u8>) -> Result<&'a [u8], PathError> {
    if !needs_work(path) {
        return Ok(path);
    }
    scratch.clear();
    scratch.reserve(path.len() + 1);
    decode(path, scratch);
    resolve(scratch)?;
    Ok(scratch)
}

/// Whether `path` may need normalizing: it has a percent sign, or a segment that begins with a dot.
fn needs_work(path: &[u8]) -> bool {
    let mut after_slash = false;
    path.iter().any(|byte| {
        let odd = *byte == b'%' || after_slash && *byte == b'.';
        after_slash = *byte == b'/';
        odd
    })
}

/// Decodes percent-encoded unreserved characters and upper-cases other encodings (RFC 3986 sections
/// 6.2.2.1 and 6.2.2.2).
pub(crate) fn decode(path: &[u8], out: &mut Vec<u8>) {
    let mut rest = path;
    while let [first, tail @ ..] = rest {
        rest = tail;
        out.push(*first);
        if *first != b'%' {
            continue;
        }
        let [high, low, tail @ ..] = rest else { continue };
        rest = tail;
        match (digit(*high), digit(*low)) {
            (Some(h), Some(l)) if is_unreserved(h << 4 | l) => {
                out.pop();
                out.push(h << 4 | l);
            }
            _ => out.extend([high.to_ascii_uppercase(), low.to_ascii_uppercase()]),
        }
    }
}

fn digit(byte: u8) -> Option<u8> {
    (byte as char).to_digit(16).map(|digit| digit as u8)
}

/// Whether `byte` is an unreserved URI character (RFC 3986 section 2.3).
fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

/// Removes dot segments in place (RFC 3986 section 5.2.4). The write position never passes the read
/// position.
fn resolve(path: &mut Vec<u8>) -> Result<(), PathError> {
    let (mut from, mut to) = (0, 0);
    while from < path.len() {
        debug_assert!(path[from] == b'/' && to <= from, "segments begin with a slash");
        let rest = &path[from + 1..];
        let len = rest.iter().position(|byte| *byte == b'/').unwrap_or(rest.len());
        let (end, last) = (from + 1 + len, len == rest.len());
        match &path[from + 1..end] {
            b"." => {}
            b".." => {
                let kept = path[..to].iter().rposition(|byte| *byte == b'/');
                to = kept.ok_or(PathError::AboveRoot)?;
            }
            segment => {
                if hides_dots(segment) {
                    return Err(PathError::HiddenDots);
                }
                path.copy_within(from..end, to);
                to += end - from;
                from = end;
                continue;
            }
        }
        if last {
            path[to] = b'/';
            to += 1;
        }
        from = end;
    }
    path.truncate(to);
    Ok(())
}

/// Whether a server that decodes slashes, or cuts parameters off, would see `.` or `..`.
fn hides_dots(segment: &[u8]) -> bool {
    let mut rest = segment;
    loop {
        let mark = rest.windows(3).position(|three| matches!(three, b"%2F" | b"%5C"));
        let part = &rest[..mark.unwrap_or(rest.len())];
        let name = part.split(|byte| *byte == b';').next().unwrap_or_default();
        if matches!(name, b"." | b"..") {
            return true;
        }
        match mark {
            None => return false,
            Some(at) => rest = &rest[at + 3..],
        }
    }
}
