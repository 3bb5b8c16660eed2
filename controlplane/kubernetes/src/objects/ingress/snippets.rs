//! Parses a snippet of nginx configuration, and finds its redirects.

use documents::nginx::{self, Directive};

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
    /// Reads one of the [`statements`]. Returns `None` for anything but a redirect.
    pub(super) fn parse(statement: &'a Directive) -> Option<Self> {
        let (path, directive) =
            match (&*statement.name, &statement.args()[..], &statement.block[..]) {
                ("location", ["=", path], [only]) => (Some(*path), only),
                _ => (None, statement),
            };
        let (status, url) = match (&*directive.name, &directive.args()[..], &directive.block[..]) {
            ("return", [status, url], []) => (status.parse().ok()?, *url),
            ("return", [url], []) if url.contains("://") => (302, *url),
            _ => return None,
        };
        matches!(status, 301 | 302 | 303 | 307 | 308).then_some(Self { path, status, url })
    }
}

/// The top-level directives of a snippet, as far as syntax errors leave them recognisable.
pub(super) fn statements(snippet: &str) -> Vec<Directive> {
    nginx::parse(snippet).directives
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
        let found: Vec<_> = statements.iter().map(Return::parse).collect();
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
