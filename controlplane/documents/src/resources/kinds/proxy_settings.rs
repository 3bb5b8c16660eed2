//! The schema of ProxySettings: timeouts and size limits.

use routing::config::SidecarSettings;

use crate::resources::formats::DURATION;
use crate::resources::schema::{Field, FieldType, Kind, optional, required, with_default};

const SPAN: FieldType = FieldType::Text(&DURATION);

static SIDECARS: &[Field] = &[
    optional("headTimeout", SPAN, "Time to receive a request head; by default unlimited."),
    optional(
        "bodyTimeout",
        SPAN,
        "Time in which a client must send 5,000 bytes of a request body; by default unlimited.",
    ),
    optional(
        "keepAliveTimeout",
        SPAN,
        "Time for which a client may be idle; by default unlimited.",
    ),
    optional(
        "sendTimeout",
        SPAN,
        "Time for which a client may read nothing of a response; by default unlimited.",
    ),
    optional(
        "halfClosedTimeout",
        SPAN,
        "Time for which a half-closed HTTP/1 client waits for a silent program; by default unlimited.",
    ),
    optional(
        "tunnelTimeout",
        SPAN,
        "Time for which an upgraded or TCP connection may make no progress; by default unlimited.",
    ),
    with_default(
        "maxConcurrentStreams",
        "10000",
        FieldType::Whole { least: 1, max: SidecarSettings::MAX_STREAMS as u64 },
        "Maximum number of open streams of an HTTP/2 connection.",
    ),
    with_default(
        "maxHeaders",
        "1000",
        FieldType::Whole { least: 100, max: 10_000 },
        "Maximum number of header lines of a request or response.",
    ),
    with_default(
        "connectTimeout",
        "5s",
        SPAN,
        "Time for connecting to a backend, for all callers; by default unlimited for the own program.",
    ),
    optional(
        "responseTimeout",
        SPAN,
        "Time for which a backend may be silent, for all callers; by default unlimited.",
    ),
    with_default(
        "backendKeepAliveTimeout",
        "60s",
        SPAN,
        "Time after which an idle connection to a backend is closed, for all callers.",
    ),
];

static SPEC: &[Field] = &[
    with_default(
        "headTimeout",
        "10s",
        SPAN,
        "Time to receive a request head. Then the client gets 408.",
    ),
    optional(
        "bodyTimeout",
        SPAN,
        "Time in which a client must send 5,000 bytes of a request body, or its end. Then it gets 408. \
         By default a connection must send 500 bytes a second on average, and may pause for up to 60 s.",
    ),
    with_default(
        "keepAliveTimeout",
        "75s",
        SPAN,
        "Time after which the connection of an idle client is closed.",
    ),
    with_default(
        "sendTimeout",
        "60s",
        SPAN,
        "Time after which a client that reads nothing of a response is disconnected.",
    ),
    with_default(
        "connectTimeout",
        "5s",
        SPAN,
        "Time for connecting to a backend. Then another endpoint is tried, three in all.",
    ),
    with_default(
        "responseTimeout",
        "60s",
        SPAN,
        "Time for which a backend may be silent before its response or within it. Longer timeouts \
         of a route override it.",
    ),
    with_default(
        "backendKeepAliveTimeout",
        "60s",
        SPAN,
        "Time after which an idle connection to a backend is closed. A shorter time in the \
         Keep-Alive header of the backend overrides it.",
    ),
    with_default(
        "tunnelTimeout",
        "1h",
        SPAN,
        "Time after which a silent upgraded or TCP connection is closed.",
    ),
    with_default(
        "maxHeadSize",
        "32kb",
        FieldType::Bytes,
        "Maximum size of the head of a request or response, from 4kb to 1mb. The request line can \
         have a quarter of it, or 8kb if that is more.",
    ),
    with_default(
        "maxBodySize",
        "0",
        FieldType::Bytes,
        "Maximum size of a request body. Larger ones get 413. 0 is no limit.",
    ),
    with_default(
        "serverTiming",
        "false",
        FieldType::Bool,
        "Whether forwarded responses get a Server-Timing header, which all clients can read. \
         `backend` is the time of the last attempt until its response head, including a connect. \
         `proxy` is the rest of the time since the request head.",
    ).since(4),
    with_default(
        "http3",
        "false",
        FieldType::Bool,
        "Whether each HTTPS listener also serves HTTP/3 on its UDP port, as with --http3. A panic in \
         the QUIC library would end the node and its cache.",
    ).since(6),
    optional(
        "sidecars",
        FieldType::Object(SIDECARS),
        "Limits of sidecars for their own program and for callers with an identity. Of the other \
         fields, sidecars follow only maxHeadSize.",
    ).since(7),
];

pub(super) static KIND: Kind = Kind {
    name: "ProxySettings",
    since: 0,
    api: "corelane.dev/v1",
    older: &[],
    description: "Timeouts and sizes for all HTTP and TCP routes. There is one \
        document of this kind, named default. Timeouts that already run do not change.",
    fields: &[required("spec", FieldType::Object(SPEC), "The specification.")],
    example: "\
apiVersion: corelane.dev/v1
kind: ProxySettings
metadata: {name: default}
spec: {connectTimeout: 2s, maxBodySize: 10mb}
",
};
