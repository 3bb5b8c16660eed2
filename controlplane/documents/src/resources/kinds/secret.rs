//! The schema of Secret: certificates with their keys.

use crate::resources::schema::{FieldType, Kind, optional, unused, with_default};

pub(super) static KIND: Kind = Kind {
    name: "Secret",
    since: 0,
    api: "v1",
    older: &[],
    description: "A certificate with its private key for listeners of Gateways, as `kubectl \
        create secret tls` makes it. Jobs can use the values of any Secret. \
        Corelane never shows the contents.",
    fields: &[
        with_default(
            "type",
            "Opaque",
            FieldType::Anything,
            "Type of the Secret. kubernetes.io/tls has a certificate in tls.crt and its private \
             key in tls.key.",
        ),
        optional("data", FieldType::Texts, "Values by name, in base64."),
        optional(
            "stringData",
            FieldType::Texts,
            "Values by name as plain text. They override \
            data.",
        ),
        unused("immutable"),
    ],
    example: "\
apiVersion: v1
kind: Secret
metadata: {name: shop-tls}
type: kubernetes.io/tls
stringData:
  tls.crt: |
    -----BEGIN CERTIFICATE-----
    MIIB...
    -----END CERTIFICATE-----
  tls.key: |
    -----BEGIN PRIVATE KEY-----
    MIGH...
    -----END PRIVATE KEY-----
",
};
