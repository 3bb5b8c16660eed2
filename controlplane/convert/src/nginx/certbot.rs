//! Reports certificates that certbot renews, since it may need nginx for that.

use std::fs;
use std::path::Path;

use crate::report::{Directive, Report};

/// Reports what the certificate at `path` needs after the switch, if it is one of certbot's.
pub(super) fn check(path: &str, directive: &Directive, report: &Report) {
    // certbot keeps `live/NAME/fullchain.pem` beside `renewal/NAME.conf`.
    let Some((home, rest)) = path.rsplit_once("/live/") else { return };
    let name = rest.split('/').next().unwrap_or_default();
    let renewal = fs::read_to_string(Path::new(home).join(format!("renewal/{name}.conf"))).ok();
    if renewal.is_none() && !home.contains("letsencrypt") {
        return;
    }
    let mut lines =
        renewal.iter().flat_map(|text| text.lines()).filter_map(|it| it.split_once('='));
    let plugin =
        lines.find(|(key, _)| key.trim() == "authenticator").map(|(_, value)| value.trim());
    let advice = "use --acme instead of these files, or let certbot renew with --webroot or DNS";
    match plugin {
        Some("nginx" | "standalone") => {
            report.error(
                directive,
                format!("certbot cannot renew it while Corelane has port 80; {advice}"),
            );
        }
        None => report.error(directive, format!("certbot may need nginx to renew it; {advice}")),
        Some(_) => {}
    }
    report
        .note(directive, "certbot lets only root read the key; give the node's user access to it");
}
