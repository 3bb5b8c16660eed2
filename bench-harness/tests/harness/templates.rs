//! Requests with placeholders and the rows of a CSV file.

use std::io::{BufRead, BufReader, Read, Write};
use std::sync::mpsc::channel;

use serde_json::{Value, json};

use super::support::{LONG_TIMEOUT, OK, Recorder, bench, error_of, file, run, serve};

#[test]
fn a_scenario_fills_json_bodies_from_the_file_beside_it() {
    let (sender, bodies) = channel();
    let server = serve(move |stream| {
        let (mut reader, mut line, mut length) = (BufReader::new(&stream), String::new(), 0);
        while reader.read_line(&mut line).is_ok_and(|n| n > 0) {
            if let Some(value) = line.strip_prefix("Content-Length: ") {
                length = value.trim().parse().unwrap();
            } else if line == "\r\n" {
                let mut body = vec![0; length];
                reader.read_exact(&mut body).unwrap();
                sender.send(serde_json::from_slice::<Value>(&body).unwrap()).unwrap();
                (&stream).write_all(OK.as_bytes()).unwrap();
            }
            line.clear();
        }
    });
    let data = file("users.csv", "\u{feff}age;name\r\n7;\"\"\"A\"\"; ü\"\r\n;\r\n42;{{seq}}\r\n");
    let scenario = format!(
        "template: true\ndata: {}\nheader: ['Content-Type: application/json']\nrequests:\n\
         - {{method: POST, body: '[{{{{seq}}}}, {{{{age}}}}, \"{{{{name}}}}\"]'}}\n",
        data.rsplit('/').next().unwrap()
    );
    let url = format!("http://{server}/");
    run(&[&url, "-f", &file("users.yaml", scenario), "-n3", "-c1", LONG_TIMEOUT]);
    let expected = json!([[0, 7, "\"A\"; ü"], [1, 42, "{{seq}}"], [2, 7, "\"A\"; ü"]]);
    assert_eq!(Value::from_iter(bodies.try_iter()), expected);
}

#[test]
fn braces_are_text_without_the_flag_also_in_wrk_command_lines() {
    let server = Recorder::start();
    let url = format!("{}/{{{{seq}}}}", server.url);
    for flags in [&[][..], &["--template"]] {
        let load = [&url, "-n2", "-R100", "-t1", "-c1", LONG_TIMEOUT];
        assert!(bench().args(load).args(flags).output().unwrap().status.success());
    }
    assert_eq!(server.paths(), ["/{{seq}}", "/{{seq}}", "/0", "/1"]);
}

#[test]
fn a_replay_expands_only_the_typed_headers() {
    let server = Recorder::start();
    let log = file("braces.log", r#"{"time":1,"method":"GET","path":"/{{seq}}{{"}"#);
    run(&[&server.url, "--replay", &log, "--template", "-HId: {{seq}}", "-c1", LONG_TIMEOUT]);
    assert_eq!(server.count("GET /{{seq}}{{ HTTP/1.1\r\nId: 0\r\n"), 1);
}

#[test]
fn mistakes_are_reported_before_anything_is_sent() {
    let server = Recorder::start();
    let data = file("mistakes.csv", "id,note\n1,a\n2,\"b\r\nX-Admin: 1\"\n");
    for (url, flag, expected) in [
        (server.url.clone(), "--path=/{{idd}}", "unknown name {{idd}}"),
        (server.url.clone(), "-HNote: {{note}}", "line 3: the column \"note\" has a control"),
        (server.url.clone(), "--body={{random:9:1}}", "{{random:9:1}}"),
        (format!("{}{{{{id}}}}/", server.url), "-n1", "{{id}} is in the URL's host, port"),
    ] {
        let message = error_of(&[&url, "--template", "--data", &data, flag]);
        assert!(message.contains(expected), "{message}");
    }
    assert!(error_of(&[&server.url, "--data", &data]).contains("only with --template"));
    assert_eq!(server.count(""), 0);
}
