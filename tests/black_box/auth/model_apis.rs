//! Token budgets in front of a mock of the APIs of OpenAI, Anthropic and Gemini, which their official
//! Python clients call.

use std::io;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use support::commands::must;
use support::http_client::HttpClient;
use support::http_node::{Folder, counter};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::{Node, Options, eventually, root, tools};

use super::{LIMIT, policy, response, routes, send, start};
use crate::control::limits::post;

/// The list that docs/proxy/plans.md recommends.
const FIELDS: &str = "[usage.total_tokens, response.usage.total_tokens, \
    usage.input_tokens + usage.output_tokens \
    + usage.cache_creation_input_tokens + usage.cache_read_input_tokens, \
    message.usage.input_tokens + usage.output_tokens \
    + message.usage.cache_creation_input_tokens + message.usage.cache_read_input_tokens, \
    usageMetadata.totalTokenCount]";
const BUDGET: u64 = 1_000;

/// A response as one document, and as the events of a stream.
struct Reply {
    whole: Value,
    events: Vec<Value>,
}

fn chat(request: &Value) -> Reply {
    let usage = json!({"prompt_tokens": 9, "completion_tokens": 12, "total_tokens": 21});
    let choices =
        |field: &str| json!([{"index": 0, field: {"role": "assistant", "content": "Hi"}}]);

    let mut events = vec![json!({"id": "c", "choices": choices("delta"), "usage": null})];
    if request["stream_options"]["include_usage"] == true {
        events.push(json!({"id": "c", "choices": [], "usage": usage}));
    }
    Reply { whole: json!({"id": "c", "choices": choices("message"), "usage": usage}), events }
}

fn responses() -> Reply {
    let usage = json!({"input_tokens": 30, "output_tokens": 7, "total_tokens": 37});
    let whole = json!({"id": "r", "object": "response", "output": [], "usage": usage});
    let events = vec![
        json!({"type": "response.created", "response": {"id": "r", "output": [], "usage": null}}),
        json!({"type": "response.output_text.delta", "delta": "\"usage\": {\"total_tokens\": 999}"}),
        json!({"type": "response.completed", "response": whole}),
    ];
    Reply { whole, events }
}

fn messages() -> Reply {
    let message = |output_tokens: u32| {
        let usage = json!({
            "input_tokens": 25,
            "cache_creation_input_tokens": 100,
            "cache_read_input_tokens": 200,
            "output_tokens": output_tokens,
        });
        json!({"id": "m", "type": "message", "role": "assistant", "model": "m", "content": [], "usage": usage})
    };
    let events = vec![
        json!({"type": "message_start", "message": message(1)}),
        json!({"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}),
        json!({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "Hi"}}),
        json!({"type": "content_block_stop", "index": 0}),
        json!({"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 15}}),
        json!({"type": "message_stop"}),
    ];
    Reply { whole: message(15), events }
}

fn gemini() -> Reply {
    let chunk = |total: u32| {
        json!({
            "candidates": [{"content": {"role": "model", "parts": [{"text": "Hi"}]}}],
            "usageMetadata": {"promptTokenCount": 4, "totalTokenCount": total},
        })
    };
    Reply { whole: chunk(53), events: vec![chunk(4), chunk(53)] }
}

fn model(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    let mut body = Vec::new();
    while let Some(piece) = line.piece()? {
        body.extend(piece);
    }
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();

    let reply = match request.target.as_str() {
        "/v1/chat/completions" => chat(&body),
        "/v1/responses" => responses(),
        "/v1/messages" => messages(),
        target if target.starts_with("/v1beta/models/") => gemini(),
        "/v1/models" => Reply { whole: json!({"data": []}), events: Vec::new() },
        _ => return line.write(response(404, "", "{}")).map(|()| true),
    };
    if body["stream"] != true && !request.target.contains(":streamGenerateContent") {
        let text = reply.whole.to_string();
        return line
            .write(response(200, "Content-Type: application/json\r\n", &text))
            .map(|()| true);
    }

    line.write(
        "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n",
    )?;
    for event in reply.events {
        let name = event["type"].as_str().map(|name| format!("event: {name}\n"));
        let text = format!("{}data: {event}\n\n", name.unwrap_or_default());
        line.write(format!("{:x}\r\n{text}\r\n", text.len()))?;

        if body["cut"] == true && event["type"] == "content_block_delta" {
            return Ok(false);
        }
    }
    line.write("0\r\n\r\n").map(|()| true)
}

fn start_budget(dir: &Folder, settings: &str) -> (Upstream, Node) {
    let backend = Upstream::with("127.0.0.1:0".parse().expect("an address"), model);
    let limit = format!(
        "limits: [{{name: tokens, rate: {BUDGET}, period: 10000h, key: [header:X-Call], \
         chargeAfter: {{jsonField: {FIELDS}, {settings}}}}}]"
    );
    let documents = routes(&format!("{{backendRefs: [{{url: 'http://{}'}}]}}", backend.addr))
        + &policy("RateLimitPolicy", &limit);

    let node = start(dir, Options::default(), &documents);
    (backend, node)
}

fn missing(node: &Node) -> u64 {
    counter(node, "corelane_http_missing_usage_total", &[])
}

#[test]
#[ignore = "ci: needs Python"]
fn each_call_costs_the_tokens_that_its_client_reads() {
    let dir = Folder::new();
    let (_backend, node) = start_budget(&dir, "default: 500");

    let mut python = Command::new(tools::python());
    python.arg(root().join("tests/clients/model_apis.py")).arg(format!("http://{}", node.http[0]));
    let output = tools::must(python.env("NO_PROXY", "*"), Duration::from_secs(300));
    assert_eq!(output.lines().count(), 9, "{output}");

    for (call, tokens) in output.lines().filter_map(|line| line.split_once(' ')) {
        let tokens: u64 = tokens.parse().expect("a number");
        assert_eq!(tokens == 0, call == "chat_stream_without_usage");

        let left = BUDGET - if tokens == 0 { 500 } else { tokens };
        let check = json!({"limit": "tokens", "key": [call], "cost": 0});
        eventually(call, LIMIT, || post(&node, "check", &check).1["remaining"] == left);
    }
    assert_eq!(missing(&node), 1);
    assert!(!must(node.admin, &["status"]).contains("usage_missing"));
}

#[test]
fn a_stream_that_is_cut_before_its_output_is_counted_pays_the_default_too() {
    let dir = Folder::new();
    let (_backend, node) = start_budget(&dir, "default: 500");

    let body = json!({"stream": true, "cut": true}).to_string();
    let mut client = HttpClient::connect(node.http[0]);
    client.send(format!(
        "POST /v1/messages HTTP/1.1\r\nHost: a\r\nX-Call: cut\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    ));

    let left = BUDGET - 325 - 500;
    let check = json!({"limit": "tokens", "key": ["cut"], "cost": 0});
    eventually("it is charged", LIMIT, || post(&node, "check", &check).1["remaining"] == left);
    assert_eq!(missing(&node), 1);
}

#[test]
fn a_member_name_may_contain_a_plus() {
    let dir = Folder::new();
    let backend = Upstream::with("127.0.0.1:0".parse().expect("an address"), |line, _| {
        line.write(response(200, "", r#"{"usage": {"in + out": 40}}"#)).map(|()| true)
    });
    let limit = format!(
        "limits: [{{name: tokens, rate: {BUDGET}, period: 10000h, key: [header:X-Call], \
         chargeAfter: {{jsonField: usage.in + out}}}}]"
    );
    let documents = routes(&format!("{{backendRefs: [{{url: 'http://{}'}}]}}", backend.addr))
        + &policy("RateLimitPolicy", &limit);
    let node = start(&dir, Options::default(), &documents);

    let mut client = HttpClient::connect(node.http[0]);
    client.send("GET / HTTP/1.1\r\nHost: a\r\nX-Call: plus\r\n\r\n");
    assert_eq!(client.response().status, 200);

    let check = json!({"limit": "tokens", "key": ["plus"], "cost": 0});
    eventually("it is charged", LIMIT, || {
        post(&node, "check", &check).1["remaining"] == BUDGET - 40
    });
}

#[test]
fn a_free_response_without_a_default_is_a_problem() {
    let dir = Folder::new();
    let (_backend, node) = start_budget(&dir, "");

    assert_eq!(send(node.http[0], "GET /unknown", &[]).status, 404);
    assert_eq!(send(node.http[0], "GET /v1/models", &[]).status, 200);

    eventually("status names the limit", LIMIT, || {
        must(node.admin, &["status"]).contains("usage_missing: Limit tokens")
    });
    assert_eq!(missing(&node), 1, "an error is not expected to have a number");
}
