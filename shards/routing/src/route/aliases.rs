//! Alternative interpretations of a request path by backends.
//!
//! The proxy forwards `//admin/x`, `/admin%2Fx` and `/admin;a=b/x` unchanged, but many servers
//! resolve them to `/admin/x`. Access control therefore checks these aliases, too.

#![forbid(unsafe_code)]

/// A way in which a backend may resolve a request path differently from the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alias {
    /// The backend decodes percent-encoded punctuation and merges repeated slashes, like nginx.
    Decoded,
    /// The backend decodes the path and also removes `;parameters` from each segment, like servlet
    /// containers.
    WithoutParameters,
    /// The backend removes `;parameters` before it decodes the path, so that `%2F` does not end a
    /// parameter, like Tomcat.
    WithoutRawParameters,
}

impl Alias {
    /// The interpretations under which the normalized `path` may resolve to a different path.
    /// Usually there are none.
    pub fn of(path: &[u8]) -> &'static [Self] {
        const ALL: &[Alias] =
            &[Alias::Decoded, Alias::WithoutParameters, Alias::WithoutRawParameters];

        let mut aliases: &[Self] = &[];
        for (at, byte) in path.iter().enumerate() {
            match byte {
                b';' => return ALL,
                b'/' if path.get(at + 1) == Some(&b'/') => aliases = &[Self::Decoded],
                b'%' => match escaped_punctuation(&path[at..]) {
                    Some(b';') => return ALL,
                    Some(_) => aliases = &[Self::Decoded],
                    None => {}
                },
                _ => {}
            }
        }
        aliases
    }

    /// Replaces the content of `out` with the path to which a backend with this interpretation
    /// resolves `path`.
    pub fn write(self, mut path: &[u8], out: &mut Vec<u8>) {
        out.clear();
        let mut in_parameters = false;
        while let [first, ..] = path {
            let (byte, len) = match escaped_punctuation(path) {
                Some(b'\\') => (b'/', 3),
                Some(byte) => (byte, 3),
                None => (*first, 1),
            };
            path = &path[len..];
            let is_delimiter = len == 1 || self == Self::WithoutParameters;
            if self != Self::Decoded && is_delimiter {
                in_parameters = byte != b'/' && (in_parameters || byte == b';');
            }
            let repeats_slash = byte == b'/' && out.last() == Some(&b'/');
            if !in_parameters && !repeats_slash {
                out.push(byte);
            }
        }
    }
}

/// Decodes a percent escape at the start of `path`, if it stands for punctuation. `%`, `?` and `#`
/// stay escaped, since a path has no other spelling for them.
pub fn escaped_punctuation(path: &[u8]) -> Option<u8> {
    escaped(path).filter(|byte| byte.is_ascii_punctuation() && !b"%?#".contains(byte))
}

/// Decodes a percent escape at the start of `path`, if it stands for a slash or another delimiter
/// that a path may also contain unescaped.
pub fn escaped_delimiter(path: &[u8]) -> Option<u8> {
    escaped(path).filter(|byte| b"/!$&'()*+,;=:@".contains(byte))
}

/// Whether `path` contains an [`escaped_delimiter`].
pub fn has_escaped_delimiter(path: &[u8]) -> bool {
    path.windows(3).any(|three| escaped_delimiter(three).is_some())
}

/// Whether `path` changes if its delimiters are decoded and its repeated slashes merged.
pub fn has_decoded_form(path: &[u8]) -> bool {
    path.windows(2).any(|two| two == b"//") || has_escaped_delimiter(path)
}

/// Decodes a percent escape at the start of `path`.
pub fn escaped(path: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = path else { return None };
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    u8::try_from(digit(high)? << 4 | digit(low)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_of_paths() {
        for (path, expected) in [
            ("/admin/x", &[][..]),
            ("//admin///x", &["/admin/x"]),
            ("/admin%2Fx", &["/admin/x"]),
            ("/%2Fadmin%5Cx", &["/admin/x"]),
            ("/a%3Ab%20c", &["/a:b%20c"]),
            ("/a%5B1%5D%25%3F%23", &["/a[1]%25%3F%23"]),
            ("/caf%C3%A9%20%25", &[]),
            ("/admin;a=b/x;", &["/admin;a=b/x;", "/admin/x", "/admin/x"]),
            ("/%3B/admin", &["/;/admin", "/admin", "/;/admin"]),
            ("/;x%2Fy/admin", &["/;x/y/admin", "/y/admin", "/admin"]),
        ] {
            let aliases = Alias::of(path.as_bytes()).iter().map(|alias| {
                let mut out = Vec::new();
                alias.write(path.as_bytes(), &mut out);
                String::from_utf8(out).unwrap()
            });
            assert_eq!(aliases.collect::<Vec<_>>(), expected, "{path}");
        }
    }
}
