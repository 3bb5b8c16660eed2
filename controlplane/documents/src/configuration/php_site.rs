//! Writes the rules of `--proxy php://DIR`.

use std::fmt::Write as _;
use std::str::FromStr;

use super::proxy_flag::quoted;
use crate::resources::backend_url::{UNIX, upstream};

/// The URL scheme of a directory with a PHP site.
pub(super) const PHP: &str = "php://";

/// Finds the names of source files, and of the copies that editors and compressors make.
const SOURCE_FILE: &str =
    r"(?i)\.(php|(phtml|phar|inc)([.~ ]|\.(gz|br|zst|bak|old|orig|save|sw[op]))*$)";

/// The largest `retry.attempts` of a rule.
const MAX_RETRIES: usize = 100;

/// A parsed `--php` flag: the URL of a FastCGI server, as a `backendRef` has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PhpServer(String);

/// A value of `--php` has an invalid form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a socket as in unix:/run/php/php-fpm.sock, or an address as in 127.0.0.1:9000")]
pub struct InvalidPhpServer;

impl FromStr for PhpServer {
    type Err = InvalidPhpServer;

    fn from_str(text: &str) -> Result<Self, InvalidPhpServer> {
        if text.starts_with(UNIX) {
            return upstream(text).map(|_| Self(text.into())).map_err(|_| InvalidPhpServer);
        }

        // Unlike `http://`, this scheme has no default port.
        let address = text.strip_prefix("tcp://").unwrap_or(text);
        upstream(&format!("tcp://{address}")).map_err(|_| InvalidPhpServer)?;
        Ok(Self(format!("http://{address}")))
    }
}

/// The site of one `php://` flag.
pub(super) struct PhpSite<'a> {
    /// The name of its HTTPRoute.
    pub(super) name: &'a str,
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    pub(super) root: &'a str,
    pub(super) servers: &'a [PhpServer],
    pub(super) has_cache: bool,
}

impl PhpSite<'_> {
    /// Appends the site's HTTPRoute. Scripts have a named rule instead of a match for their ending,
    /// which would take requests from the longer prefixes of other routes.
    pub(super) fn write(&self, text: &mut String) {
        let name = self.name;
        let hostnames = match self.host {
            "" => String::new(),
            host => format!("  hostnames: [{}]\n", quoted(host)),
        };
        let path = quoted(self.path);

        let prefix = self.path.trim_end_matches('/');
        let front = quoted(&format!("{}/index.php${{search}}", prefix.replace('$', "$$")));
        let mut root = format!("root: {}", quoted(self.root));
        if !prefix.is_empty() {
            root += &format!(", stripPrefix: {}", quoted(prefix));
        }
        let cache = if self.has_cache { "    - {type: Cache}\n" } else { "" };

        let _ = write!(
            text,
            r"---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: {name}}}
spec:
{hostnames}  rules:
  - matches:
    - path: {{type: PathPrefix, value: {path}}}
    filters:
    - {{type: RequestOptions, requestOptions: {{decodePath: Always}}}}
    - {{type: Reroute, reroute: {{pattern: '\.php(/|$)', rule: {name}-php}}}}
    - type: TryFiles # the script of a directory
      tryFiles: {{{root}, pattern: '/$', paths: ['${{path}}index.php'], reroute: true}}
    - type: TryFiles # what is no file goes to the site's main script
      tryFiles:
        {{{root}, keepPath: true, otherwise: {{path: {front}}},
         paths: ['${{path}}', '${{path}}/index.php', '${{path}}/index.html']}}
    - type: StaticFiles # source code is never served
      staticFiles:
        {{{root}, directoryStatus: 404,
         hidePattern: '{SOURCE_FILE}'}}
  - name: {name}-php
    filters:
    - {{type: RequestOptions, requestOptions: {{visibility: Named, decodePath: Always}}}}
{cache}    - {{type: FastCGI, fastCGI: {{{root}, resolveRoot: true}}}}
    backendRefs:
"
        );
        for PhpServer(url) in self.servers {
            let _ = writeln!(text, "    - {{url: {}}}", quoted(url));
        }

        // Only a rule with `retry` moves on to another backend when a connection fails.
        if self.servers.len() > 1 {
            let attempts = (self.servers.len() - 1).min(MAX_RETRIES);
            let _ = writeln!(text, "    retry: {{attempts: {attempts}}}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_of_a_site_are_valid() {
        let servers = ["unix:/run/php.sock", "127.0.0.1:9000"].map(|it| it.parse().unwrap());
        for path in ["/", "/blog"] {
            let mut text = String::new();
            let root = "/srv/it's";
            PhpSite { name: "a", host: "a.test", path, root, servers: &servers, has_cache: true }
                .write(&mut text);

            crate::load_text("test", &text, 1).expect("valid documents");
        }
    }

    #[test]
    fn a_resolved_root_needs_the_check_of_scripts() {
        let servers = ["127.0.0.1:9000".parse().unwrap()];
        let mut text = String::new();
        PhpSite { name: "a", host: "", path: "/", root: "/a", servers: &servers, has_cache: false }
            .write(&mut text);

        let text = text.replace("resolveRoot: true", "resolveRoot: true, checkScript: false");
        let errors = format!("{:?}", crate::load_text("test", &text, 1).err());
        assert!(errors.contains("checkScript cannot be false"), "{errors}");
    }

    #[test]
    fn a_server_needs_a_port_or_a_socket() {
        for invalid in ["", "localhost", "/run/php.sock", "unix:", "https://a:1"] {
            assert_eq!(invalid.parse::<PhpServer>(), Err(InvalidPhpServer), "{invalid}");
        }
    }
}
