//! Tests of compiled requests: their values, their escaping and their errors.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::arrivals::SequenceShare;
use crate::files::Files;

const JSON: &str = "Content-Type: application/vnd.api+JSON; charset=utf-8";

fn compile(csv: &str, path: &str, header: &str, body: &str) -> Result<Template, String> {
    compile_bytes(csv, path, header, body.as_bytes())
}

fn compile_bytes(csv: &str, path: &str, header: &str, body: &[u8]) -> Result<Template, String> {
    let files = Files::sealed(BTreeMap::from([("data.csv".into(), csv.as_bytes().into())]));
    let data = (!csv.is_empty()).then(|| "data.csv".into());
    let options = LoadOptions { template: true, data, files, ..LoadOptions::default() };
    let request = Request {
        method: "POST".into(),
        path: path.into(),
        headers: vec![header.into(), "User-Agent: u".into()],
        body: body.into(),
        recorded_status: None,
    };
    let templates = Templates::new(&options, &Target::parse("http://127.0.0.1").unwrap());
    let template = templates.and_then(|templates| templates.unwrap().compile("h", &request));
    template.map(Option::unwrap).map_err(|error| error.to_string())
}

/// Returns the head and the body of the next request.
fn next(renderer: &mut Renderer, template: &Template) -> (String, String) {
    let (mut head, draw) = (Vec::new(), renderer.draw(template));
    let body = renderer.render(template, draw, &mut head).to_vec();
    (String::from_utf8(head).unwrap(), String::from_utf8(body).unwrap())
}

fn bodies(renderer: &mut Renderer, template: &Template, count: usize) -> Vec<String> {
    (0..count).map(|_| next(renderer, template).1).collect()
}

#[test]
fn a_value_is_escaped_for_each_place_and_not_expanded_again() {
    let csv = "the name\n\"a/ü?&=+ \"\"\\{{seq}}\"\n";
    let template =
        compile(csv, "/é/{{the name}}?q={{ the name }}", "X: {{the name}}", "{{the name}}");
    let (head, body) = next(&mut Renderer::default(), &template.unwrap());
    let (raw, encoded) = ("a/ü?&=+ \"\\{{seq}}", "a%2F%C3%BC%3F%26%3D%2B%20%22%5C%7B%7Bseq%7D%7D");
    let headers = format!("X: {raw}\r\nUser-Agent: u\r\nHost: h\r\nContent-Length: 18\r\n\r\n");
    assert_eq!(head, format!("POST /%C3%A9/{encoded}?q={encoded} HTTP/1.1\r\n{headers}"));
    assert_eq!(body, raw);
    let form =
        compile(csv, "/", "content-type:application/x-www-form-urlencoded", "a={{the name}}");
    assert_eq!(next(&mut Renderer::default(), &form.unwrap()).1, format!("a={encoded}"));
    let dots = compile("a\n..\n", "/{{a}}/?{{a}}", JSON, "").unwrap();
    assert!(next(&mut Renderer::default(), &dots).0.starts_with("POST /%2E%2E/?.. "));
}

#[test]
fn json_keeps_its_structure() {
    let csv = "v\n-1.5e3\ntrue\n007\n\"1,\"\"admin\"\":\n\\\"\n";
    let template = compile(csv, "/", JSON, r#"{"\"":"{{v}}","o":{"v":{{v}}}}"#).unwrap();
    let expected = [
        r#"{"\"":"-1.5e3","o":{"v":-1.5e3}}"#,
        r#"{"\"":"true","o":{"v":true}}"#,
        r#"{"\"":"007","o":{"v":"007"}}"#,
        r#"{"\"":"1,\"admin\":\n\\","o":{"v":"1,\"admin\":\n\\"}}"#,
    ];
    assert_eq!(bodies(&mut Renderer::default(), &template, 4), expected);
}

#[test]
fn threads_and_later_runs_share_no_sequence_number_or_uuid() {
    let template = compile(
        "a;b\n0;x\n1;y\n2;z\n",
        "/",
        JSON,
        r#"[{{seq}},{{a}},"{{b}}",{{uuid}},"{{uuid}}"]"#,
    );
    let (template, cursor, mut all) = (template.unwrap(), Cursor::default(), Vec::new());
    for _run in 0..2 {
        let lanes = [0, 1].map(|index| SequenceShare::WHOLE.divide(index, 2));
        let renderers = lanes.map(|lane| Renderer::new(&cursor, lane, 1));
        all.extend(renderers.into_iter().flat_map(|mut it| bodies(&mut it, &template, 50)));
    }
    let (mut numbers, mut uuids) = (BTreeSet::new(), BTreeSet::new());
    for body in all {
        let (seq, a, b, uuid, again): (usize, usize, String, String, String) =
            serde_json::from_str(&body).unwrap();
        assert_eq!((a, b.as_str(), &uuid), (seq % 3, ["x", "y", "z"][seq % 3], &again));
        assert!(uuid.split('-').map(str::len).eq([8, 4, 4, 4, 12]), "{uuid}");
        assert!(&uuid[14..15] == "4" && "89ab".contains(&uuid[19..20]), "{uuid}");
        assert!(numbers.insert(seq) && uuids.insert(uuid));
    }
    assert!(numbers.into_iter().eq(0..200));
}

#[test]
fn a_request_without_columns_takes_no_row() {
    let [plain, rows] =
        ["{{seq}}", "{{a}}"].map(|body| compile("a\nx\ny\n", "/", "A: b", body).unwrap());
    let mut renderer = Renderer::default();
    let sent = [&rows, &plain, &rows, &plain].map(|template| next(&mut renderer, template).1);
    assert_eq!(sent, ["x", "1", "y", "3"]);
}

#[test]
fn random_numbers_cover_their_range_independently() {
    let template = compile("", "/", "A: b", "{{random:-1:1}} {{random:9:10}}").unwrap();
    let seen: BTreeSet<_> = bodies(&mut Renderer::default(), &template, 200).into_iter().collect();
    assert_eq!(Vec::from_iter(seen), ["-1 10", "-1 9", "0 10", "0 9", "1 10", "1 9"]);
    for bound in [i128::from(i64::MIN), 0, u64::MAX.into()] {
        let template =
            compile("", "/", "A: b", &format!("{{{{random:{bound}:{bound}}}}}")).unwrap();
        assert_eq!(next(&mut Renderer::default(), &template).1, bound.to_string());
    }
}

#[test]
fn a_request_allocates_nothing() {
    let body = r#"[{{seq}}, "{{a}}", {{random:1:9}}]"#;
    let template = compile("a\nx\ny z\n", "/{{a}}", "Id: {{uuid}}", body).unwrap();
    let (mut renderer, mut head) = (Renderer::default(), Vec::new());
    let mut allocations_of = |count| {
        let before = virtual_node::allocations();
        for _ in 0..count {
            head.clear();
            let draw = renderer.draw(&template);
            renderer.render(&template, draw, &mut head);
        }
        virtual_node::allocations() - before
    };
    assert!(allocations_of(1_002) > 0, "the buffers grow until seq has four digits");
    assert_eq!(allocations_of(1_000), 0);
}

#[test]
fn a_draw_repeats_its_request() {
    let template = compile("a\nx\ny\n", "/{{a}}/{{seq}}/{{uuid}}/{{random:0:999999}}", "A: b", "");
    let (template, mut renderer) = (template.unwrap(), Renderer::default());
    let draws = [(); 2].map(|()| renderer.draw(&template));
    let [first, second, again] = [0, 1, 0].map(|n| {
        let mut head = Vec::new();
        renderer.render(&template, draws[n], &mut head);
        head
    });
    assert!(first == again && first != second);
}

#[test]
fn mistakes_are_named() {
    let csv = "a,b,b,uuid,c\n1,2,3,4,5\n\"x\r\ny\",2,3,4\n";
    for (path, header, body, expected) in [
        ("/{{nmae}}", "A: b", "", r#"unknown name {{nmae}}; expected seq"#),
        ("/", "A: {{}}", "", "unknown name {{}}"),
        ("/{{seq", "A: b", "", r#"expected }} after "{{seq""#),
        ("/a b/{{seq}}", "A: b", "", "no blanks"),
        ("/{{random:2:1}}", "A: b", "", "{{random:2:1}}: expected random:MIN:MAX"),
        ("/{{random:1}}", "A: b", "", "{{random:1}}: expected"),
        ("/{{b}}", "A: b", "", r#"several columns called "b""#),
        ("/{{uuid}}", "A: b", "", "rename the column"),
        ("/{{c}}", "A: b", "", r#"line 3: the row ends before the column "c""#),
        ("/", "A: {{a}}", "", r#"line 3: the column "a" has a control character"#),
        ("/", "A: \0{{seq}}", "", "the header A has a control character"),
        ("/", "{{a}}: b", "", "expected a header"),
        ("/", "Content-Type: text/{{seq}}", "{{a}}", "{{seq}} is in the Content-Type"),
        ("/", JSON, r#""\u00{{a}}""#, "{{a}} is in a JSON escape"),
    ] {
        let error = compile(csv, path, header, body).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn placeholders_cannot_choose_the_server() {
    for url in ["http://{{a}}/", "http://h:{{a}}", "http://h{{a}}/b", "http://{{a}}@h/", "{{a}}/b"]
    {
        assert!(check_origin(url).unwrap_err().to_string().contains("{{a}} is in"), "{url}");
    }
    for url in ["http://h/{{a}}", "http://h?{{a}}", "/a?b=http://{{a}}/"] {
        assert!(check_origin(url).is_ok(), "{url}");
    }
}

#[test]
fn raw_values_are_not_escaped() {
    let csv = "path;json\n/items/1?q=a%20b c#;\"{\"\"n\"\": [1]}\"\n";
    let template = compile(csv, "/{{raw:path}}&again={{raw:path}}", JSON, "{{raw:json}}");

    let (head, body) = next(&mut Renderer::default(), &template.unwrap());

    let path = "/items/1?q=a%20b%20c%23";
    assert!(head.starts_with(&format!("POST {path}&again={path} HTTP/1.1\r\n")), "{head}");
    assert_eq!(body, r#"{"n": [1]}"#);
}

#[test]
fn a_raw_value_cannot_add_a_header() {
    let csv = "a\n\"x\r\nB: c\"\n";
    assert!(compile(csv, "/", "A: {{raw:a}}", "").unwrap_err().contains("control character"));

    let template = compile(csv, "/{{raw:a}}", "A: b", "").unwrap();
    let (head, _) = next(&mut Renderer::default(), &template);
    assert!(head.lines().next().unwrap().ends_with("%0AB:%20c HTTP/1.1"), "{head}");
}

#[test]
fn a_binary_body_is_not_taken_for_utf16() {
    let template = compile_bytes("", "/{{seq}}", JSON, b"\x01\0{\0{\0\0\0").unwrap();
    let (_, body) = next(&mut Renderer::default(), &template);

    assert_eq!(body, "\x01\0{\0{\0\0\0");
}

#[test]
fn a_body_in_utf16_is_sent_as_utf8() {
    let text = "\u{feff}{\"ü\": {{seq}}}";
    let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();

    for bytes in [&little, &big] {
        let template = compile_bytes("", "/", JSON, bytes).unwrap();
        let (head, body) = next(&mut Renderer::default(), &template);

        assert_eq!(body, "{\"ü\": 0}");
        assert!(head.contains("Content-Length: 9\r\n"), "{head}");
    }

    let without_mark = compile_bytes("", "/", JSON, &little[2..]).unwrap_err();
    assert!(without_mark.contains("byte order mark"), "{without_mark}");

    let declared = compile_bytes("", "/", "Content-Type: text/xml; charset=UTF-16", &little);
    assert!(declared.unwrap_err().contains("Content-Type says UTF-16"));
}

#[test]
fn a_template_loses_its_utf8_mark_and_utf32_is_rejected() {
    let text = "\u{feff}{\"n\": {{seq}}}";
    let template = compile("", "/", JSON, text).unwrap();
    assert_eq!(next(&mut Renderer::default(), &template).1, "{\"n\": 0}");

    let constant = compile("", "/{{seq}}", JSON, "\u{feff}{}").unwrap();
    assert_eq!(next(&mut Renderer::default(), &constant).1, "\u{feff}{}");

    for to_bytes in [u32::to_le_bytes, u32::to_be_bytes] {
        let wide: Vec<u8> = text.chars().map(u32::from).flat_map(to_bytes).collect();
        assert!(compile_bytes("", "/", JSON, &wide).unwrap_err().contains("UTF-32"));
    }
}
