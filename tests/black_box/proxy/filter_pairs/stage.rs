//! The echoing backends, and a node that gets many requests from one curl.

use std::fmt::Write;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde_json::Value;
use support::curl::{Version, https_address, with_http3};
use support::fastcgi_server::FastCgiServer;
use support::http_node::{Folder, configured};
use support::http_server::Upstream;
use support::{Node, Options, tools};

const LIMIT: Duration = Duration::from_secs(300);

pub(super) struct Stage {
    pub(super) http: Upstream,
    pub(super) fastcgi: FastCgiServer,
    pub(super) dir: Folder,
}

/// A GET request.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) version: Version,
    pub(super) host: String,
    pub(super) target: String,
    pub(super) headers: Vec<&'static str>,
}

#[derive(Debug)]
pub(super) struct Reply {
    pub(super) status: u16,
    /// The number of the backend's response. Empty for the proxy's own, like the next.
    pub(super) serial: String,
    /// All on which the backend's response depends.
    pub(super) inputs: String,
}

/// The header lines of a cacheable response that repeats its request. `inputs` may be URLs, of which
/// the backend ignores the parameter `utm`.
fn echo(target: &str, inputs: &[&str]) -> String {
    static SERIAL: AtomicU64 = AtomicU64::new(0);

    let keyed = |text: &&str| {
        let parts = text.split(['?', '&']).filter(|part| !part.starts_with("utm="));
        parts.collect::<Vec<_>>().join("&")
    };
    let inputs: Vec<_> = [target].iter().chain(inputs).map(keyed).collect();

    format!(
        "Cache-Control: max-age=3600\r\nVary: Tenant\r\nContent-Length: 0\r\n\
         Serial: {}\r\nInputs: {}\r\n",
        SERIAL.fetch_add(1, Ordering::Relaxed),
        inputs.join(","),
    )
}

impl Stage {
    pub(super) fn new() -> Self {
        let http = Upstream::with(SocketAddr::from(([127, 0, 0, 1], 0)), |line, request| {
            let inputs =
                ["tenant", "client-uri"].map(|name| request.field(name).unwrap_or_default());
            line.head(&echo(&request.target, &inputs)).map(|()| true)
        });

        let fastcgi = FastCgiServer::start(|script| {
            let [name, rest, query] =
                ["SCRIPT_NAME", "PATH_INFO", "QUERY_STRING"].map(|name| script.parameter(name));
            let inputs = ["REQUEST_URI", "HTTP_TENANT", "ACCOUNT", "PLAN"]
                .map(|name| script.parameter(name));

            let head = echo(&format!("{name}{rest}?{query}"), &inputs);
            script.print(&format!("{head}\r\n"))
        });

        let dir = Folder::new();
        std::fs::create_dir(dir.path("site")).expect("a directory");
        for name in ["site/ann.html", "site/bob.html"] {
            dir.write(name, "page");
        }
        Self { http, fastcgi, dir }
    }

    /// Starts a node with `documents`, and sends it the requests one after the other.
    pub(super) fn run(&self, documents: &[Value], requests: &[Request]) -> Vec<Reply> {
        let texts: Vec<_> = documents.iter().map(Value::to_string).collect();
        let file = self.dir.write("routes.yaml", &texts.join("\n---\n"));
        let options = Options::default().arg("--shards").arg("4");
        let options = options.arg("--data-dir").arg(self.dir.path("data").display().to_string());
        let node = Node::start_with(configured(with_http3(options), &file));

        let address = https_address(&node);
        let transfers: Vec<_> = requests.iter().map(|it| it.curl_options(address)).collect();
        let transfers = self.dir.write("requests", &transfers.join("next\n"));
        let mut curl = Command::new(tools::http3_curl());
        let output = tools::must(curl.arg("-sSK").arg(transfers), LIMIT);

        let replies: Vec<_> = output.lines().map(Reply::parse).collect();
        assert_eq!(replies.len(), requests.len());
        replies
    }
}

impl Request {
    fn curl_options(&self, node: SocketAddr) -> String {
        let version = match self.version {
            Version::Http1 => "http1.1",
            Version::Http2 => "http2",
            Version::Http3 => "http3-only",
        };
        let mut options = format!(
            "url = https://{node}/\nrequest-target = \"{}\"\nheader = \"Host: {}\"\n{version}\n\
             insecure\nnoproxy = *\noutput = /dev/null\n\
             write-out = \"%{{http_code}}|%header{{serial}}|%header{{inputs}}\\n\"\n",
            self.target, self.host,
        );

        for header in &self.headers {
            writeln!(options, "header = \"{header}\"").expect("a string takes all");
        }
        options
    }
}

impl Reply {
    fn parse(line: &str) -> Self {
        let mut fields = line.split('|').map(String::from);
        let mut next = || fields.next().expect("three fields");

        Self { status: next().parse().expect("a status"), serial: next(), inputs: next() }
    }
}
