//! The schema of AuthPolicy.

use super::extension_filters::TEMPLATES;
use super::policy_target::TARGET;
use crate::resources::formats::{ANY, DURATION, HEADER, NAME};
use crate::resources::schema::{
    FieldType, Format, Kind, optional, required, required_without, with_default,
};

static REALM: Format = Format {
    expect: "1 to 256 visible characters of ASCII or blanks, without \" and \\",
    accepts: |text| {
        let is_plain = |byte| matches!(byte, b' '..=b'~') && !b"\"\\".contains(&byte);
        (1..=256).contains(&text.len()) && text.bytes().all(is_plain)
    },
};

static SECRET_REF: FieldType = FieldType::Object(&[required(
    "name",
    FieldType::Text(&NAME),
    "Name of a Secret in the policy's namespace.",
)]);

static ISSUER: FieldType = FieldType::Object(&[
    required("issuer", FieldType::Text(&ANY), "The value of the claim iss."),
    optional(
        "audiences",
        FieldType::List { of: &FieldType::Text(&ANY), least: 1 },
        "The audiences of this issuer's tokens; by default jwt.audiences.",
    ),
    optional(
        "jwksUri",
        FieldType::Text(&ANY),
        "URL of this issuer's public keys; by default jwt.jwksUri, unless that belongs to jwt.issuer.",
    ),
]);

static JWT: FieldType = FieldType::Object(&[
    required_without(
        "issuers",
        "issuer",
        FieldType::Text(&ANY),
        "The value that the claim iss must have.",
    ),
    optional(
        "issuers",
        FieldType::List { of: &ISSUER, least: 1 },
        "Several issuers, of which the claim iss selects one.",
    )
    .since(5),
    optional(
        "audiences",
        FieldType::List { of: &FieldType::Text(&ANY), least: 1 },
        "The claim aud must have one of these values; by default it is not checked.",
    ),
    optional(
        "jwksUri",
        FieldType::Text(&ANY),
        "URL of the issuer's public keys; by default the one from OpenID Connect discovery.",
    ),
    optional(
        "clockSkew",
        FieldType::Text(&DURATION),
        "Tolerance for the claims exp and nbf; by default 5s for nbf, and none for exp.",
    ),
    optional(
        "logClaims",
        FieldType::List { of: &FieldType::Text(&ANY), least: 0 },
        "Claims in the access log; by default those that the rule's policies and filters use, except in scripts.",
    ),
]);

static API_KEY: FieldType = FieldType::Object(&[
    required_without(
        "secretRefs",
        "secretRef",
        SECRET_REF,
        "Secret that maps the names of consumers to their keys, or to sha256:HEX of their keys.",
    ),
    optional(
        "secretRefs",
        FieldType::List { of: &SECRET_REF, least: 1 },
        "Several such Secrets. A change reads only its own Secret again.",
    ),
    with_default(
        "header",
        "X-Api-Key",
        FieldType::Text(&HEADER),
        "Request header with the key. In Authorization the key may follow Bearer.",
    ),
]);

static BASIC: FieldType = FieldType::Object(&[
    required(
        "secretRef",
        SECRET_REF,
        "Secret whose key htpasswd has the users, with bcrypt or apr1 hashes.",
    ),
    with_default("realm", "corelane", FieldType::Text(&REALM), "Realm in WWW-Authenticate."),
]);

static FORWARD: FieldType = FieldType::Object(&[
    required(
        "url",
        FieldType::Text(&ANY),
        "URL that gets a GET with the headers of each request, with http://, https:// or h2c://.",
    ),
    optional(
        "requestHeaders",
        FieldType::List { of: &TEMPLATES, least: 0 },
        "Headers for the service, which replace the client's and the usual ones. They may include Host.",
    ).since(5),
    optional(
        "responseHeaders",
        FieldType::List { of: &FieldType::Text(&HEADER), least: 0 },
        "Headers that are copied from a 2xx response to the request. The client's own are removed.",
    ),
    optional(
        "consumerHeader",
        FieldType::Text(&HEADER),
        "Header of the response that names the consumer; by default the first of responseHeaders \
         whose name ends with User, Username, User-Id or Email.",
    ),
    with_default("timeout", "5s", FieldType::Text(&DURATION), "Time for the whole response."),
    with_default(
        "passCookies",
        "false",
        FieldType::Bool,
        "The client gets the Set-Cookie headers of a 2xx response.",
    ).since(5),
    with_default(
        "clientPathOnly",
        "false",
        FieldType::Bool,
        "Asks only about the path that the client sent, and not again about the result of a rewrite.",
    ).since(5),
]);

pub(super) static KIND: Kind = Kind {
    name: "AuthPolicy",
    since: 4,
    api: "corelane.dev/v1",
    older: &[],
    description: "Authenticates requests. One of the policy's methods must succeed, or the request gets \
        401. The result is client.consumer and claim:NAME for AccessPolicies, rate limits, templates and \
        the access log. If a request has several policies, all of them must accept it.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            required(
                "targetRefs",
                FieldType::List { of: &TARGET, least: 1 },
                "Routes, Gateways and Services that use the policy.",
            ),
            optional(
                "jwt",
                JWT,
                "JSON Web Tokens in Authorization: Bearer, signed with RS, PS, ES or EdDSA.",
            ),
            optional("apiKey", API_KEY, "API keys in a header."),
            optional("basic", BASIC, "User names and passwords in Authorization: Basic."),
            optional(
                "forward",
                FORWARD,
                "An external service decides: 2xx passes, other responses go to the client, and a \
                 failure gives 403.",
            ),
            with_default(
                "optional",
                "false",
                FieldType::Bool,
                "Lets requests without credentials pass anonymously. Wrong credentials are still rejected.",
            ),
            with_default(
                "clientPathOnly",
                "false",
                FieldType::Bool,
                "Lets the rewrites of rules without this policy lead to the paths that it protects.",
            ).since(5),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: corelane.dev/v1
kind: AuthPolicy
metadata: {name: shop}
spec:
  targetRefs: [{kind: HTTPRoute, name: shop}]
  jwt: {issuer: 'https://id.example.com', audiences: [shop]}
",
};
