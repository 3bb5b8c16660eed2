//! One example of each filter, and the documents that they need.

use std::net::SocketAddr;
use std::path::Path;

use serde_json::{Value, json};

use crate::node::manual::page;

/// A filter with settings that let it change a request, if it can.
pub(super) struct Example {
    pub(super) filter: Value,
    /// The status of its own response to all requests, if it takes the place of a backend.
    pub(super) status: Option<u16>,
}

impl Example {
    pub(super) fn name(&self) -> &str {
        self.filter["type"].as_str().expect("a type")
    }
}

pub(super) fn filter(name: &str, field: &str, settings: &Value) -> Value {
    json!({"type": name, field: settings})
}

fn lua(script: &str) -> Value {
    // A busy machine may need longer than the default.
    filter("Lua", "lua", &json!({"request": script, "timeout": "1m"}))
}

pub(super) fn cache() -> Value {
    filter("Cache", "cache", &json!({"ignoreQuery": ["utm"]}))
}

pub(super) fn fastcgi() -> Value {
    let parameters = json!({
        "SCRIPT_FILENAME": "/srv/app.php",
        "ACCOUNT": "${header:X-Account}",
        "PLAN": "${var:plan}",
    });
    filter("FastCGI", "fastCGI", &json!({"root": "/srv", "parameters": parameters}))
}

/// The examples. `root` has the files `ann.html` and `bob.html`.
pub(super) fn all(root: &Path) -> Vec<Example> {
    let is_ann = json!([{"header": "X-Key", "equals": "ann"}]);
    let script = "req.set_header('Tenant', req.get('header:X-Key')) \
                  req.set_var('plan', req.get('query:utm'))";

    let passing = json!([
        {"type": "RequestHeaderModifier", "requestHeaderModifier": {"remove": ["X-Account"]}},
        {"type": "ResponseHeaderModifier", "responseHeaderModifier": {"remove": ["Vary"]}},
        {"type": "URLRewrite", "urlRewrite": {"hostname": "inner.test"}},
        {"type": "CORS", "cors": {"allowOrigins": ["https://a.test"]}},
        {"type": "RequestMirror",
         "requestMirror": {"backendRef": {"name": "mirror", "port": 80}, "percent": 10}},
        {"type": "ExtensionRef",
         "extensionRef": {"group": "corelane.dev", "kind": "HTTPFilter", "name": "spelling"}},
        cache(),
        {"type": "Compression"},
        {"type": "ErrorPages", "errorPages": {"pages": [{"statuses": [403], "body": "no"}]}},
        {"type": "ErrorRoutes", "errorRoutes": {"routes": [{"statuses": [403], "path": "/denied"}]}},
        {"type": "HeaderRules",
         "headerRules": {"request": [{"name": "Tenant", "cases": [{"when": is_ann, "value": "ann"}]}]}},
        {"type": "HeaderTemplate",
         "headerTemplate": {"request": [{"name": "Tenant", "value": "${header:X-Key}${query:utm}"}]}},
        {"type": "RegexRewrite",
         "regexRewrite": {"pattern": "/page$", "replacement": "/${header:X-Key}${query:utm}-page"}},
        {"type": "RequestOptions", "requestOptions": {"preservePath": true, "decodePath": "Always"}},
        {"type": "Reroute", "reroute": {"pattern": "/page$", "when": is_ann, "path": "/ann"}},
        {"type": "StaticFiles", "staticFiles": {"root": root, "next": true}},
        {"type": "TryFiles", "tryFiles": {"root": root, "paths": ["/${header:X-Key}.html"]}},
        lua(script),
        fastcgi(),
    ]);
    let responding = [
        (filter("RequestRedirect", "requestRedirect", &json!({"hostname": "b.test"})), 302),
        (filter("DirectResponse", "directResponse", &json!({"status": 203})), 203),
        (filter("Enqueue", "enqueue", &json!({"job": "job"})), 202),
    ];

    let passing = passing.as_array().expect("a list").iter();
    let passing = passing.map(|filter| Example { filter: filter.clone(), status: None });
    let responding = responding.map(|(filter, status)| Example { filter, status: Some(status) });
    passing.chain(responding).collect()
}

/// The documents to which the examples refer.
pub(super) fn documents(mirror: SocketAddr) -> Vec<Value> {
    let spelling = json!({"request": [{"name": "Client-Uri", "value": "${request.uri}"}]});

    vec![
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "mirror"},
               "spec": {"ports": [{"port": 80}]}}),
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
               "metadata": {"name": "mirror", "labels": {"kubernetes.io/service-name": "mirror"}},
               "endpoints": [{"addresses": [mirror.ip().to_string()]}], "ports": [{"port": mirror.port()}]}),
        json!({"apiVersion": "corelane.dev/v1", "kind": "HTTPFilter", "metadata": {"name": "spelling"},
               "spec": filter("HeaderTemplate", "headerTemplate", &spelling)}),
        json!({"apiVersion": "corelane.dev/v1", "kind": "ScheduledJob", "metadata": {"name": "job"},
               "spec": {"command": {"argv": ["true"]}}}),
    ]
}

/// The types of all filters, in alphabetical order.
pub(crate) fn filter_types() -> Vec<String> {
    // That page is generated from the schema.
    let reference = page("docs/reference/kinds/httproute.md");
    let row = reference.lines().find(|line| line.starts_with("| `spec.rules[].filters[].type` |"));
    let (_, list) = row.and_then(|row| row.split_once("One of ")).expect("the types of filters");
    let mut types: Vec<_> = list.split('`').skip(1).step_by(2).map(String::from).collect();
    types.sort_unstable();
    types
}

#[test]
fn each_filter_has_an_example() {
    let examples = all(Path::new("/srv"));
    let mut covered: Vec<_> = examples.iter().map(Example::name).collect();
    covered.sort_unstable();

    assert_eq!(covered, filter_types());
}
