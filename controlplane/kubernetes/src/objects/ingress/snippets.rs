//! Splits a snippet of nginx configuration into statements, and finds its redirects.

use documents::nginx::{unquoted, words};

/// The annotations with snippets, in the order in which nginx runs them.
pub(super) const SNIPPETS: [&str; 2] = ["server-snippet", "configuration-snippet"];

/// A `return` directive that redirects without a condition, or for one exact path.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Return<'a> {
    /// The path of the enclosing `location =`, if any.
    pub(super) path: Option<&'a str>,
    pub(super) status: u32,
    pub(super) url: &'a str,
}

impl<'a> Return<'a> {
    /// Parses one of the [`statements`]. Returns `None` for anything but a redirect.
    pub(super) fn parse(statement: &'a str) -> Option<Self> {
        let words: Vec<_> = words(statement).into_iter().map(unquoted).collect();
        let (path, directive) = match words[..] {
            ["location", "=", path, "{", ref body @ .., "}"] => (Some(path), body),
            _ => (None, &words[..]),
        };
        let directive = directive.strip_suffix(&[";"]).unwrap_or(directive);
        let (status, url) = match *directive {
            ["return", status, url] => (status.parse().ok()?, url),
            ["return", url] if url.contains("://") => (302, url),
            _ => return None,
        };
        matches!(status, 301 | 302 | 303 | 307 | 308).then_some(Self { path, status, url })
    }
}

/// Splits a snippet into its top-level directives and blocks, without comments and without the
/// semicolon that ends a directive.
pub(super) fn statements(snippet: &str) -> Vec<String> {
    let (mut all, mut current, mut depth) = (Vec::new(), Vec::new(), 0_usize);
    for word in words(snippet) {
        depth = (depth + usize::from(word == "{")).saturating_sub((word == "}").into());
        current.extend((depth > 0 || word != ";").then_some(word));
        if depth == 0 && matches!(word, ";" | "}") {
            all.push(std::mem::take(&mut current).join(" "));
        }
    }
    all.push(current.join(" "));
    all.retain(|statement| !statement.is_empty());
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unconditional_redirects_are_found() {
        let snippet = "# deny all;\nlocation = /dav {\n return 301 $scheme://${host}/x;\n}\n\
            if ($cookie_a = '') { return 302 /login; } location = /a { deny all; return 301 /b; }\
            return 403; return \"https://new.test\";";
        let statements = statements(snippet);
        let found: Vec<_> = statements.iter().map(|it| Return::parse(it)).collect();
        let expected = [
            Some(Return { path: Some("/dav"), status: 301, url: "$scheme://${host}/x" }),
            None,
            None,
            None,
            Some(Return { path: None, status: 302, url: "https://new.test" }),
        ];
        assert_eq!(found, expected);
        let commented = super::statements("expires 1h; # expires 2h; return 301 /old;");
        assert!(commented.iter().all(|it| Return::parse(it).is_none()));
    }
}
