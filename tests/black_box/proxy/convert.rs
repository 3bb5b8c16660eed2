//! Tests `corelane convert` by sending the same requests to the real nginx or Caddy and to a node
//! with the converted configuration. The files in `tests/convert` list the requests in comments.

use support::http_client::HttpClient;
use support::http_node::Folder;
use support::http_server::Upstream;
use support::peer::free_address;

use super::convert_original::{Sites, convert, observe, source, start_converted};

fn compare(server: &'static str, name: &str) {
    let sites = Sites::new(server);
    let site = sites.write("", &source(name));
    let requests = site.lines().filter_map(|line| line.trim().strip_prefix("# > "));
    let requests: Vec<_> = requests.map(String::from).collect();
    let converted = sites.convert();
    assert!(converted.status.success(), "{}", String::from_utf8_lossy(&converted.stderr));
    let results = requests.iter().zip(sites.responses(&converted, &requests));
    let differences: Vec<_> = results.filter(|(_, [expected, got])| expected != got).collect();
    assert!(
        requests.len() > 10 && differences.is_empty(),
        "{differences:#?}\n{}",
        String::from_utf8_lossy(&converted.stdout)
    );

    sites.write("", &format!("\u{feff}{}", site.replace("    ", "\t").replace('\n', "\r\n")));
    assert_eq!(sites.convert().stdout, converted.stdout, "with BOM, CRLF and tabs");
}

#[test]
#[ignore = "ci: needs nginx"]
fn nginx_settings() {
    compare("nginx", "settings.conf");
}

#[test]
#[ignore = "ci: slow"]
fn nginx_arguments() {
    compare("nginx", "arguments.conf");
}

#[test]
#[ignore = "ci: needs Caddy"]
fn caddy_arguments() {
    compare("caddy", "arguments.caddy");
}

#[test]
#[ignore = "ci: needs nginx"]
fn nginx_application() {
    compare("nginx", "application.conf");
}

#[test]
#[ignore = "ci: slow"]
fn nginx_rewrites() {
    compare("nginx", "rewrites.conf");
}

#[test]
#[ignore = "ci: needs nginx"]
fn nginx_routing_again() {
    compare("nginx", "routing_again.conf");
}

#[test]
#[ignore = "ci: needs nginx"]
fn nginx_details() {
    compare("nginx", "details.conf");
}

#[test]
#[ignore = "ci: slow"]
fn nginx_locations() {
    compare("nginx", "locations.conf");
}

#[test]
#[ignore = "ci: slow"]
fn nginx_guards() {
    compare("nginx", "guards.conf");
}

#[test]
#[ignore = "ci: needs nginx"]
fn nginx_real_ip() {
    compare("nginx", "real_ip.conf");
}

#[test]
#[ignore = "ci: slow"]
fn caddy_guards() {
    compare("caddy", "guards.caddy");
}

#[test]
#[ignore = "ci: slow"]
fn caddy_details() {
    compare("caddy", "details.caddy");
}

#[test]
#[ignore = "ci: needs Caddy"]
fn caddy_application() {
    compare("caddy", "application.caddy");
}

#[test]
#[ignore = "ci: needs Caddy"]
fn caddy_rewrites() {
    compare("caddy", "rewrites.caddy");
}

#[test]
#[ignore = "ci: slow"]
fn unconverted_access_rules_deny_and_fail_the_command() {
    let nginx = "server { listen 127.0.0.1:PORT; location / { return 200; }\nlocation /private { auth_request /check; root /srv; } }";
    let caddy = "http://:PORT {\n\tforward_auth /private* 127.0.0.1:9\n\trespond 200\n}";
    let with_path = "\nhttp://:PORT/private* {\nredir /login\n}\nhttp://:PORT {\nrespond 200\n}";
    for (server, text) in [("nginx", nginx), ("caddy", caddy), ("caddy", with_path)] {
        let (dir, address) = (Folder::new(), free_address());
        let converted =
            convert(server, &dir.write("site", &text.replace("PORT", &address.port().to_string())));
        let errors = String::from_utf8_lossy(&converted.stderr);
        assert!(converted.status.code() == Some(1) && errors.contains("site:2: "), "{errors}");
        let _node = start_converted(&dir, &converted);
        assert_eq!(
            ["/", "/private/a"].map(|path| HttpClient::connect(address).get(path).status),
            [200, 403]
        );
    }
}

#[test]
#[ignore = "ci: slow"]
fn no_argument_is_ignored_without_a_message() {
    let dir = Folder::new();
    for (server, directives, message) in [
        ("nginx", "listen 80 reuseport;", "note: listen: reuseport is left out"),
        ("nginx", "listen 80 udp;", "not converted: the argument udp"),
        ("nginx", "listen [::]:80;", "note: listen: the site also accepts IPv4"),
        ("nginx", "gzip_static always;", "not converted: the argument always"),
        ("nginx", "error_page 304 /a;", "not converted: the status 304"),
        (
            "nginx",
            "location / { proxy_pass http://a; proxy_cache b; proxy_ignore_headers Expires; }",
            "not converted: the cache always obeys",
        ),
        (
            "nginx",
            "location / { proxy_pass http://a; proxy_cache b; proxy_no_cache $http_authorization; }",
            "proxy_no_cache: not converted",
        ),
        ("nginx", "include /missing/*.conf;", "note: include: "),
        (
            "nginx",
            "location / { proxy_pass https://a; }",
            "note: proxy_pass: as in nginx, the backend's certificate is not verified",
        ),
        ("nginx", "root /srv; gzip_static on;", "note: gzip_static: a compressed file"),
        (
            "nginx",
            "if (!-e $request_filename) { return 404; } auth_request /a; location /a { proxy_pass http://a; }",
            "if: not converted: it does not apply to the subrequest",
        ),
        (
            "nginx",
            "location / { set $a b; proxy_pass http://a; } location /b { internal; add_header A $a; }",
            "note: set: the variable is empty after X-Accel-Redirect",
        ),
        ("caddy", "uri replace a b", "note: uri: only the path"),
        ("caddy", "import missing/*.caddy", "note: import: "),
        ("caddy", "request_header -X-*", "its requests are denied"),
        ("caddy", "encode gzip lz4", "not converted: the argument lz4"),
        ("caddy", "encode {\ngzip 9\n}", "note: gzip: 9 is left out"),
        ("caddy", "header {\ndefer\nmatch status 200\n}", "match: not converted"),
        ("caddy", "reverse_proxy a:1 {\nhealth_uri /up\n}", "note: health_uri: no test compares"),
        (
            "caddy",
            "reverse_proxy a:1 b:1 {\nheader_up Host {upstream_hostport}\n}",
            "not converted: all upstreams",
        ),
    ] {
        let block = if server == "nginx" { "server" } else { ":80" };
        let converted =
            convert(server, &dir.write("site", &format!("{block} {{\n{directives}\n}}")));
        let errors = String::from_utf8_lossy(&converted.stderr);
        assert!(errors.contains(message), "{directives}: {errors}");
        assert_eq!(converted.status.success(), message.starts_with("note"), "{errors}");
    }
}

#[test]
fn a_site_that_would_proxy_to_itself_fails_the_command() {
    let dir = Folder::new();
    let other_site = "server { listen 80; server_name b.test; return 200; }";

    for (server, text, error) in [
        ("nginx", "server { location / { proxy_pass http://localhost; } }", Some("to itself")),
        ("caddy", ":8080 {\nreverse_proxy 127.0.0.1:8080\n}", Some("to itself")),
        (
            "nginx",
            "server { listen 192.0.2.1; listen 192.0.2.2; location / { proxy_pass http://127.0.0.1; } }",
            Some("the node itself would get"),
        ),
        ("nginx", "server { listen 192.0.2.1; location / { proxy_pass http://127.0.0.1; } }", None),
        ("nginx", "server { location /a/ { proxy_pass http://127.0.0.1/b/; } }", None),
        (
            "nginx",
            &format!(
                "server {{ location / {{ proxy_pass http://127.0.0.1; proxy_set_header Host b.test; }} }} {other_site}"
            ),
            None,
        ),
    ] {
        let converted = convert(server, &dir.write("site", text));
        let errors = String::from_utf8_lossy(&converted.stderr);

        assert_eq!(converted.status.success(), error.is_none(), "{text}: {errors}");
        assert!(error.is_none_or(|it| errors.contains(it)), "{text}: {errors}");
    }
}

#[test]
fn an_access_log_gets_a_note_and_no_flag() {
    let dir = Folder::new();

    for (server, text, value) in [
        ("nginx", "access_log /log/a.log main; server { access_log /log/b; }", "/log/a.json"),
        ("nginx", "server { access_log /dev/stdout; }", "-"),
        ("nginx", "server { access_log syslog:server=192.0.2.1; }", "FILE"),
        ("nginx", "server { access_log /log/$host; }", "FILE"),
        ("caddy", ":80 {\nlog {\noutput file /log/a\n}\n}", "/log/a.json"),
        ("caddy", ":80 {\nlog\n}", "-"),
    ] {
        let converted = convert(server, &dir.write("site", text));
        let notes = String::from_utf8_lossy(&converted.stderr);

        assert!(notes.contains(&format!("add --access-log {value}")), "{text}: {notes}");
        assert!(!String::from_utf8_lossy(&converted.stdout).contains("--access-log"), "{text}");
        assert!(converted.status.success(), "{text}");
    }
}

#[test]
fn directives_that_protect_files_are_not_dropped() {
    let dir = Folder::new();
    for (directives, reported, expected) in [
        ("include missing/*.conf;", "missing/*.conf cannot be read", "status: 403"),
        ("include /missing/allow.d/*.conf;", "allow.d/*.conf cannot be read", "status: 403"),
        (
            "set_real_ip_from balancer.test; allow 10.0.0.0/8; deny all;",
            "a trusted proxy has no address",
            "status: 403",
        ),
        (
            "location /a { set_real_ip_from ::1; deny 10.0.0.1; } \
             location /b { set_real_ip_from ::2; deny 10.0.0.1; }",
            "trusts proxies in one way",
            "status: 403",
        ),
        (
            r"location /a/ { deny all; location ~ (.)\1 { return 200; } }",
            "all paths that it could match are denied",
            "status: 403",
        ),
        (
            r"location ~ ^/(?!uploads/).*\.php$ { fastcgi_pass unix:/php.sock; }",
            "all paths that it could match get 501",
            "status: 501",
        ),
        ("if (-f $request_filename/.private) { return 403; }", "with a dot", "status: 403"),
        (
            "location / { set $a 1; proxy_pass http://a; } \
             location /b { internal; if ($a = 1) { return 410; } }",
            "$a is empty after X-Accel-Redirect",
            "status: 403",
        ),
        ("disable_symlinks on;", "disable_symlinks: not converted", "status: 403"),
    ] {
        let converted =
            convert("nginx", &dir.write("site", &format!("server {{ root /srv; {directives} }}")));
        let [out, errors] =
            [&converted.stdout, &converted.stderr].map(|it| String::from_utf8_lossy(it));
        assert!(
            !converted.status.success() && errors.contains(reported) && out.contains(expected),
            "{errors}{out}"
        );
    }
}

#[test]
fn an_unknown_order_of_caddy_directives_denies() {
    let paths: Vec<_> = (0..20).map(|n| format!("respond /{n} 200")).collect();
    let site = format!(":80 {{\n@put method PUT\nrespond @put 405\n{}\n}}", paths.join("\n"));
    let converted = convert("caddy", &Folder::new().write("site", &site));
    let [out, errors] =
        [&converted.stdout, &converted.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(errors.contains("the block denies") && !out.contains("status: 200"), "{errors}{out}");
}

/// No original is compared, since its challenge has no charset.
#[test]
fn the_error_page_of_a_denial_keeps_the_challenge() {
    let sites = Sites::new("nginx");
    sites.write(
        "",
        "server { listen 127.0.0.1:PORT; location @own { return 401 text; } \
         location / { auth_basic Staff; auth_basic_user_file USERS; error_page 401 = @own; } }",
    );
    let _node = start_converted(&sites.dir, &sites.convert());
    let response = HttpClient::connect(sites.address).get("/");
    assert_eq!((response.status, &*response.text()), (401, "text"));
    assert!(response.field("www-authenticate").is_some_and(|it| it.contains("Staff")));
}

#[test]
fn a_class_in_a_pattern_can_be_negated() {
    let dir = Folder::new();
    dir.write("a.conf", "location /a { return 410; }");
    dir.write("b.conf", "location /b { return 418; }");
    let converted = convert("nginx", &dir.write("site", "server { include [!b].conf; }"));
    let documents = String::from_utf8_lossy(&converted.stdout);
    assert!(documents.contains("410") && !documents.contains("418"), "{documents}");
}

#[test]
fn a_timeout_can_be_in_milliseconds() {
    let site =
        "server { location / { proxy_pass http://127.0.0.1:9; proxy_read_timeout 300000ms; } }";
    let converted = convert("nginx", &Folder::new().write("site", site));
    let documents = String::from_utf8_lossy(&converted.stdout);
    assert!(documents.contains("responseTimeout: 300s"), "{documents}");
}

#[test]
fn behaviour_across_requests_is_converted() {
    let dir = Folder::new();
    let pooled = "proxy_pass http://pool; proxy_http_version 1.1;";
    let reused = format!("{pooled} proxy_set_header Connection '';");

    for (directives, field, is_written) in [
        ("proxy_pass http://a;", "connectionReuse: never", true),
        (pooled, "connectionReuse: never", true),
        (&*reused, "connectionReuse", false),
        ("proxy_pass https://a;", "insecureSkipVerify: true", true),
        ("proxy_pass https://a; proxy_ssl_verify on;", "insecureSkipVerify", false),
        ("proxy_pass http://a;", "add: [{name: CDN-Loop, value: corelane}], remove: [Via]", true),
        ("proxy_buffer_size 64k;", "maxHeadSize: 65536", true),
        ("large_client_header_buffers 2 64k;", "maxHeadSize: 262144", true),
        ("keepalive_timeout 10m; client_body_timeout 5s;", "{keepAliveTimeout: 600s}", true),
        ("resolver 127.0.0.11 valid=2s;", "--dns-max-ttl 2s", true),
    ] {
        let site = format!(
            "upstream pool {{ server a:1; server b:1; keepalive 8; }} \
             server {{ location / {{ {directives} }} }}"
        );
        let converted = convert("nginx", &dir.write("site", &site));

        let documents = String::from_utf8_lossy(&converted.stdout);
        assert!(documents.contains("kind: HTTPRoute"), "{directives}");
        assert_eq!(documents.contains(field), is_written, "{directives}\n{documents}");
    }
}

/// The Caddy of Debian 12 is too old for `client_ip`, so this test has no original.
#[test]
fn client_ip_is_the_first_address_of_its_header() {
    let (dir, address) = (Folder::new(), free_address());
    let options = "servers {\ntrusted_proxies static 127.0.0.1\nclient_ip_headers X-Client\n}";
    let site = "@blocked client_ip 192.0.2.1\nrespond @blocked 403";
    let text = format!("{{\n{options}\n}}\n:{} {{\n{site}\n}}", address.port());
    let converted = convert("caddy", &dir.write("site", &text));
    assert!(converted.status.success(), "{}", String::from_utf8_lossy(&converted.stderr));
    let _node = start_converted(&dir, &converted);
    for (header, status) in [
        ("X-Client: 192.0.2.1, 192.0.2.2", "403"),
        ("X-Client: 192.0.2.2, 192.0.2.1", "200"),
        ("X-Forwarded-For: 192.0.2.1", "200"),
    ] {
        assert_eq!(&observe(address, &format!("a.test GET / {header}"))[..3], status, "{header}");
    }
}

#[test]
fn invalid_files_give_an_error_and_no_documents() {
    let dir = Folder::new();
    for server in ["nginx", "caddy"] {
        for (text, expected) in
            [("", "no site"), ("a.test {\n", "site:"), ("a \"b {\n}\n", "site:1")]
        {
            let converted = convert(server, &dir.write("site", text));
            let errors = String::from_utf8_lossy(&converted.stderr);
            assert!(
                converted.status.code() == Some(1)
                    && converted.stdout.is_empty()
                    && errors.contains(expected),
                "{errors}"
            );
        }
    }
}

#[test]
fn a_replaced_x_forwarded_for_loses_the_entries_of_a_trusted_proxy() {
    let upstream = Upstream::with(([127, 0, 0, 1], 0).into(), |line, request| {
        let addresses = format!("{:?}", request.field("x-forwarded-for"));
        line.head(&format!("Content-Length: {}\r\n", addresses.len()))?;
        line.write(addresses).map(|()| true)
    });
    let (dir, address) = (Folder::new(), free_address());
    let [replace, append] = ["remote_addr", "proxy_add_x_forwarded_for"].map(|variable| {
        format!(
            "proxy_set_header X-Forwarded-For ${variable}; proxy_pass http://{};",
            upstream.addr
        )
    });
    let site = format!(
        "server {{ listen {address}; set_real_ip_from 127.0.0.1; real_ip_header X-Forwarded-For; \
         location /replace {{ {replace} }} location /append {{ {append} }} }}"
    );
    let _node = start_converted(&dir, &convert("nginx", &dir.write("site", &site)));
    let [replaced, appended] = ["replace", "append"].map(|path| {
        observe(address, &format!("a GET /{path} X-Forwarded-For: 10.0.0.1, 192.0.2.1"))
    });
    assert!(replaced.contains("192.0.2.1") && !replaced.contains("10.0.0.1"), "{replaced}");
    assert!(appended.contains("10.0.0.1, 192.0.2.1, 127.0.0.1"), "{appended}");
}
