//! The annotations, their nginx directives, and the requests that show their effect.

/// One host.
pub(super) struct Case {
    /// Each has the form `NAME=VALUE`.
    pub(super) annotations: &'static [&'static str],
    /// The annotations of a second Ingress, with the Service `b`.
    pub(super) canary: &'static [&'static str],
    pub(super) path: &'static str,
    pub(super) service: &'static str,
    pub(super) has_tls: bool,
    /// The directives of nginx outside of the server block.
    pub(super) http: &'static str,
    /// The body of the server block. `PASS` stands for `proxy_pass` to the backend `a`.
    pub(super) server: &'static str,
    /// The expected status of each request, which is `SCHEME:PATH` followed by arguments of curl.
    pub(super) requests: &'static [(u16, &'static str)],
    /// The headers that must be equal. `>` marks those of the backend's request.
    pub(super) compared: &'static [&'static str],
    /// Removes the parts of a header's value that may differ.
    pub(super) normalize: fn(&str) -> String,
}

impl Case {
    pub(super) const PLAIN: Self = Self {
        annotations: &[],
        canary: &[],
        path: "/",
        service: "a",
        has_tls: false,
        http: "",
        server: "",
        requests: &[],
        compared: &[],
        normalize: str::to_owned,
    };
}

/// The name and the `Max-Age` of a cookie.
fn cookie_without_value(cookie: &str) -> String {
    let max_age = cookie.split("; ").find(|it| it.starts_with("Max-Age="));
    format!("{:?} {max_age:?}", cookie.split('=').next())
}

/// The gateway adds a `charset` to its challenge.
fn first_element(list: &str) -> String {
    list.split(',').next().unwrap_or_default().into()
}

pub(super) const CASES: &[Case] = &[
    Case {
        annotations: &["use-regex=true"],
        path: "/v[0-9]+/",
        server: r#"location ~* "^/v[0-9]+/" { PASS } location / { return 404; }"#,
        requests: &[(200, "http:/V12/a"), (404, "http:/va/"), (404, "http:/x/v1/")],
        ..Case::PLAIN
    },
    Case {
        annotations: &[
            "rewrite-target=/v1/$2",
            "x-forwarded-prefix=/api",
            "upstream-vhost=inner.test",
        ],
        path: "/api(/|$)(.*)",
        server: r#"location ~* "^/api(/|$)(.*)" { rewrite "(?i)/api(/|$)(.*)" /v1/$2 break;
            proxy_set_header X-Forwarded-Prefix /api; proxy_set_header Host inner.test; PASS }
            location / { return 404; }"#,
        requests: &[
            (200, "http:/api"),
            (200, "http:/API/a%20b?c=1"),
            (200, "http://api/x/../y"),
            (404, "http:/apis"),
        ],
        compared: &[">x-forwarded-prefix", ">host"],
        ..Case::PLAIN
    },
    Case {
        annotations: &["app-root=/home"],
        server: "if ($uri = /) { return 302 $scheme://$http_host/home; } location / { PASS }",
        requests: &[(302, "http:/"), (200, "http:/home")],
        compared: &["location"],
        ..Case::PLAIN
    },
    Case {
        annotations: &["proxy-body-size=4"],
        server: "location / { client_max_body_size 4; PASS }",
        requests: &[(200, "http:/ -dabcd"), (413, "http:/ -dabcde")],
        ..Case::PLAIN
    },
    Case {
        annotations: &[
            "affinity=cookie",
            "session-cookie-name=route",
            "session-cookie-max-age=60",
            "session-cookie-expires=60",
        ],
        normalize: cookie_without_value,
        server: r#"location / { add_header Set-Cookie "route=1; Max-Age=60; Path=/; HttpOnly"; PASS }"#,
        requests: &[(200, "http:/")],
        compared: &["set-cookie"],
        ..Case::PLAIN
    },
    Case {
        has_tls: true,
        server: "location / { if ($scheme = http) { return 308 https://$host$request_uri; } PASS }",
        requests: &[(308, "http:/a?b=1"), (200, "https:/a")],
        compared: &["location"],
        ..Case::PLAIN
    },
    Case {
        annotations: &["ssl-redirect=false"],
        has_tls: true,
        server: "location / { PASS }",
        requests: &[(200, "http:/"), (200, "https:/")],
        ..Case::PLAIN
    },
    Case {
        annotations: &["force-ssl-redirect=true"],
        server: "location / { return 308 https://$host$request_uri; }",
        requests: &[(308, "http:/a?b=1")],
        compared: &["location"],
        ..Case::PLAIN
    },
    Case {
        annotations: &[
            "permanent-redirect=https://new.test$request_uri",
            "permanent-redirect-code=308",
        ],
        server: "location / { return 308 https://new.test$request_uri; }",
        requests: &[(308, "http:/a?b=1")],
        compared: &["location"],
        ..Case::PLAIN
    },
    Case {
        annotations: &["temporal-redirect=https://new.test/x?y=1"],
        server: "location / { return 302 https://new.test/x?y=1; }",
        requests: &[(302, "http:/a?b=1")],
        compared: &["location"],
        ..Case::PLAIN
    },
    Case {
        annotations: &[
            "server-snippet=location = /old { return 301 $scheme://$host/new; }",
            "configuration-snippet=add_header X-A 1; expires 1h; proxy_set_header X-B $request_method;",
        ],
        server:
            "location = /old { return 301 $scheme://$host/new; }
            location / { add_header X-A 1; expires 1h; proxy_set_header X-B $request_method; PASS }",
        requests: &[(301, "http:/old"), (200, "http:/older -HX-B:forged")],
        compared: &["location", ">x-b"],
        ..Case::PLAIN
    },
    Case {
        annotations: &["configuration-snippet=add_header X-A 1; expires 1h;"],
        server: "location / { add_header X-A 1; expires 1h; PASS }",
        requests: &[(200, "http:/")],
        compared: &["x-a", "cache-control"],
        ..Case::PLAIN
    },
    Case {
        annotations: &["proxy-read-timeout=1", "proxy-send-timeout=1"],
        service: "silent",
        server: "location / { proxy_read_timeout 1s; proxy_send_timeout 1s; proxy_pass http://127.0.0.1:7001; }",
        requests: &[(504, "http:/")],
        ..Case::PLAIN
    },
    Case {
        annotations: &["allowlist-source-range=127.0.0.2/31"],
        server: "location / { allow 127.0.0.2/31; deny all; PASS }",
        requests: &[
            (200, "http:/ --interface 127.0.0.3"),
            (403, "http:/ --interface 127.0.0.4 -HX-Forwarded-For:127.0.0.3"),
        ],
        ..Case::PLAIN
    },
    Case {
        annotations: &["whitelist-source-range=127.0.0.0/24", "denylist-source-range=127.0.0.3"],
        server: "location / { deny 127.0.0.3; allow 127.0.0.0/24; deny all; PASS }",
        requests: &[
            (200, "http:/ --interface 127.0.0.2"),
            (403, "http:/ --interface 127.0.0.3"),
            (403, "http:/"),
        ],
        ..Case::PLAIN
    },
    Case {
        annotations: &[
            "auth-type=basic",
            "auth-secret=users",
            "auth-secret-type=auth-file",
            "auth-realm=Staff",
        ],
        normalize: first_element,
        server: r#"location / { auth_basic Staff; auth_basic_user_file users;
            proxy_set_header Authorization ""; PASS }"#,
        requests: &[(401, "http:/"), (401, "http:/ -uada:wrong"), (200, "http:/ -uada:secret")],
        compared: &["www-authenticate", ">authorization"],
        ..Case::PLAIN
    },
    Case {
        annotations: &["auth-url=http://127.0.0.1:7003/token", "auth-response-headers=X-User"],
        server: r#"location = /_auth { internal; proxy_pass_request_body off; proxy_set_header Content-Length "";
             proxy_pass http://127.0.0.1:7003/token; }
            location / { auth_request /_auth; auth_request_set $user $upstream_http_x_user;
            proxy_set_header X-User $user; PASS }"#,
        requests: &[(401, "http:/"), (200, "http:/ -HX-Token:valid -HX-User:forged")],
        compared: &[">x-user"],
        ..Case::PLAIN
    },
    Case {
        annotations: &["auth-url=http://127.0.0.1:7003/post", "auth-method=POST"],
        server: r#"location = /_auth { internal; proxy_pass_request_body off; proxy_set_header Content-Length "";
            proxy_method POST; proxy_pass http://127.0.0.1:7003/post; }
            location / { auth_request /_auth; PASS }"#,
        requests: &[(200, "http:/")],
        ..Case::PLAIN
    },
    Case {
        annotations: &[
            "auth-url=http://127.0.0.1:7003/host",
            "auth-snippet=proxy_set_header X-Forwarded-Host $http_host;",
        ],
        server: r#"location = /_auth { internal; proxy_pass_request_body off; proxy_set_header Content-Length "";
            proxy_set_header X-Forwarded-Host $http_host; proxy_pass http://127.0.0.1:7003/host; }
            location / { auth_request /_auth; PASS }"#,
        requests: &[(200, "http:/")],
        ..Case::PLAIN
    },
    Case {
        annotations: &[
            "auth-url=http://127.0.0.1:7003/token",
            "auth-signin=https://login.test/start",
            "auth-signin-redirect-param=back",
        ],
        server: r#"location = /_auth { internal; proxy_pass_request_body off; proxy_set_header Content-Length "";
             proxy_pass http://127.0.0.1:7003/token; }
            location @signin { return 302 https://login.test/start?back=$scheme://$http_host%2Fa; }
            location / { auth_request /_auth; error_page 401 = @signin; PASS }"#,
        requests: &[(302, "http:/a"), (200, "http:/a -HX-Token:valid")],
        compared: &["location"],
        ..Case::PLAIN
    },
    Case {
        annotations: &[
            "auth-tls-secret=shop/ca",
            "auth-tls-verify-depth=1",
            "auth-tls-pass-certificate-to-upstream=true",
        ],
        has_tls: true,
        server: "ssl_client_certificate ca.crt; ssl_verify_client on; ssl_verify_depth 1;
            location / { proxy_set_header ssl-client-verify $ssl_client_verify;
            proxy_set_header ssl-client-subject-dn $ssl_client_s_dn;
            proxy_set_header ssl-client-issuer-dn $ssl_client_i_dn;
            proxy_set_header ssl-client-cert $ssl_client_escaped_cert; PASS }",
        requests: &[(400, "https:/"), (200, "https:/ --cert ada.crt --key ada.key")],
        compared: &[
            ">ssl-client-verify",
            ">ssl-client-subject-dn",
            ">ssl-client-issuer-dn",
            ">ssl-client-cert",
        ],
        ..Case::PLAIN
    },
    Case {
        annotations: &["auth-tls-secret=shop/ca", "auth-tls-verify-client=optional"],
        has_tls: true,
        server: "ssl_client_certificate ca.crt; ssl_verify_client optional;
            location / { proxy_set_header ssl-client-verify $ssl_client_verify;
            proxy_set_header ssl-client-subject-dn $ssl_client_s_dn;
            proxy_set_header ssl-client-issuer-dn $ssl_client_i_dn;
            PASS }",
        requests: &[
            (200, "https:/ -Hssl-client-subject-dn:CN=forged"),
            (200, "https:/ --cert ada.crt --key ada.key"),
        ],
        compared: &[
            ">ssl-client-verify",
            ">ssl-client-subject-dn",
            ">ssl-client-issuer-dn",
            ">ssl-client-cert",
        ],
        ..Case::PLAIN
    },
    Case {
        annotations: &["auth-tls-secret=shop/ca", "auth-url=http://127.0.0.1:7003/ada"],
        has_tls: true,
        server: r#"ssl_client_certificate ca.crt; ssl_verify_client on;
            location = /_auth { internal; proxy_pass_request_body off; proxy_set_header Content-Length "";
            proxy_set_header ssl-client-verify $ssl_client_verify;
            proxy_set_header ssl-client-subject-dn $ssl_client_s_dn;
            proxy_set_header ssl-client-issuer-dn $ssl_client_i_dn;
             proxy_pass http://127.0.0.1:7003/ada; }
            location / { auth_request /_auth; PASS }"#,
        requests: &[
            (200, "https:/ --cert ada.crt --key ada.key"),
            (403, "https:/ --cert bob.crt --key bob.key -Hssl-client-subject-dn:CN=ada"),
        ],
        ..Case::PLAIN
    },
    Case {
        annotations: &["limit-rpm=1", "limit-burst-multiplier=1", "limit-allowlist=127.0.0.2"],
        http: r#"geo $client { default 1; 127.0.0.2 0; }
            map $client $key { 1 $binary_remote_addr; 0 ""; }
            limit_req_zone $key zone=rpm:1m rate=1r/m;"#,
        server: "location / { limit_req zone=rpm burst=1 nodelay; PASS }",
        requests: &[
            (200, "http:/"),
            (200, "http:/a"),
            (503, "http:/"),
            (200, "http:/ --interface 127.0.0.2"),
            (200, "http:/ --interface 127.0.0.2"),
            (200, "http:/ --interface 127.0.0.2"),
        ],
        ..Case::PLAIN
    },
    Case {
        annotations: &[
            "limit-rps=1",
            "limit-burst-multiplier=2",
            "limit-connections=9",
            "limit-whitelist=127.0.0.2",
        ],
        http: "limit_req_zone $key zone=rps:1m rate=1r/s; limit_conn_zone $key zone=connections:1m;",
        server: "location / { limit_req zone=rps burst=2 nodelay; limit_conn connections 9; PASS }",
        requests: &[
            (200, "http:/"),
            (200, "http:/"),
            (200, "http:/"),
            (200, "http:/ --interface 127.0.0.2"),
            (200, "http:/ --interface 127.0.0.2"),
            (200, "http:/ --interface 127.0.0.2"),
            (200, "http:/ --interface 127.0.0.2"),
        ],
        ..Case::PLAIN
    },
    Case {
        annotations: &["limit-rpm=1", "limit-burst-multiplier=1", "enable-cors=true"],
        http: "limit_req_zone $binary_remote_addr zone=cors:1m rate=1r/m;",
        server: "location / { if ($request_method = OPTIONS) { return 204; }
            limit_req zone=cors burst=1 nodelay; PASS }",
        requests: &[
            (200, "http:/ -XOPTIONS -HOrigin:https://app.test -HAccess-Control-Request-Method:PUT"),
            (200, "http:/ -XOPTIONS -HOrigin:https://app.test -HAccess-Control-Request-Method:PUT"),
            (200, "http:/"),
            (200, "http:/"),
            (503, "http:/"),
            (200, "http:/ -XOPTIONS -HOrigin:https://app.test -HAccess-Control-Request-Method:PUT"),
        ],
        ..Case::PLAIN
    },
    Case {
        annotations: &[
            "enable-cors=true",
            "cors-allow-origin=https://app.test",
            "cors-allow-methods=PUT, GET",
            "cors-allow-headers=X-A",
            "cors-allow-credentials=true",
            "cors-expose-headers=X-B",
            "cors-max-age=60",
        ],
        normalize: str::to_lowercase,
        server: r#"location / { set $cors ""; if ($http_origin ~* "^https://app[.]test$") { set $cors $request_method; }
            if ($cors = OPTIONS) { add_header Access-Control-Allow-Origin $http_origin;
            add_header Access-Control-Allow-Credentials true; add_header Access-Control-Expose-Headers X-B;
            add_header Access-Control-Allow-Methods "PUT, GET"; add_header Access-Control-Allow-Headers X-A;
            add_header Access-Control-Max-Age 60; return 204; }
            if ($cors = GET) { add_header Access-Control-Allow-Origin $http_origin;
            add_header Access-Control-Allow-Credentials true; add_header Access-Control-Expose-Headers X-B; }
            PASS }"#,
        requests: &[
            (200, "http:/ -XOPTIONS -HOrigin:https://app.test -HAccess-Control-Request-Method:PUT"),
            (200, "http:/ -HOrigin:https://app.test"),
            (200, "http:/ -HOrigin:https://other.test"),
        ],
        compared: &[
            "access-control-allow-origin",
            "access-control-allow-credentials",
            "access-control-allow-methods",
            "access-control-allow-headers",
            "access-control-expose-headers",
            "access-control-max-age",
        ],
        ..Case::PLAIN
    },
    Case {
        canary: &[
            "canary=true",
            "canary-weight=7",
            "canary-weight-total=7",
            "canary-by-header=X-Canary",
        ],
        server: "location / { if ($http_x_canary = never) { PASS } proxy_pass http://127.0.0.1:3002; }",
        requests: &[(200, "http:/"), (200, "http:/ -HX-Canary:never")],
        compared: &["x-backend"],
        ..Case::PLAIN
    },
    Case {
        canary: &[
            "canary=true",
            "canary-by-header=X-Canary",
            "canary-by-header-value=yes",
            "canary-by-cookie=canary",
        ],
        server: "location / { if ($cookie_canary = always) { proxy_pass http://127.0.0.1:3002; }
            if ($http_x_canary = yes) { proxy_pass http://127.0.0.1:3002; } PASS }",
        requests: &[
            (200, "http:/ -HX-Canary:always"),
            (200, "http:/ -HX-Canary:yes"),
            (200, "http:/ -ba=1;canary=always"),
        ],
        compared: &["x-backend"],
        ..Case::PLAIN
    },
    Case {
        canary: &["canary=true", "canary-by-header=X-Canary", "canary-by-header-pattern=b[0-9]"],
        server: r#"location / { if ($http_x_canary ~ "b[0-9]") { proxy_pass http://127.0.0.1:3002; } PASS }"#,
        requests: &[(200, "http:/ -HX-Canary:ab1c"), (200, "http:/ -HX-Canary:b")],
        compared: &["x-backend"],
        ..Case::PLAIN
    },
    Case {
        annotations: &["backend-protocol=HTTPS", "proxy-ssl-verify=off"],
        service: "tls",
        server: "location / { proxy_ssl_verify off; proxy_pass https://127.0.0.1:7002; }",
        requests: &[(200, "http:/a")],
        ..Case::PLAIN
    },
];
