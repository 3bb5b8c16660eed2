//! Recognises the DNS names of SRV records.

/// Whether a name is an SRV name (RFC 2782), such as `_http._tcp.shop.internal`.
#[must_use]
pub fn is_service(name: &str) -> bool {
    let mut labels = name.split('.');
    let first = labels.next().is_some_and(|label| label.starts_with('_'));
    first && labels.next().is_some_and(|label| label.eq_ignore_ascii_case("_tcp"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_services() {
        for (name, expect) in [
            ("_http._tcp.shop.internal", true),
            ("_http._TCP.shop", true),
            ("_http.shop", false),
            ("my_shop._tcp", false),
            ("shop.internal", false),
        ] {
            assert_eq!(is_service(name), expect, "{name}");
        }
    }
}
