//! Compares random sites in nginx and Caddy with their conversion. The grammars are the files
//! `tests/convert/random.*`. `CORELANE_SEED` is the first seed, and `CORELANE_SEEDS` their number.

use std::collections::BTreeMap;

use support::rng::Rng;
use support::scripts::seed;

use super::convert_original::{Sites, source};

const SITES: usize = 20;
const REQUESTS_PER_SITE: usize = 50;

/// The lines of each section of a grammar.
struct Grammar<'a>(BTreeMap<&'a str, Vec<&'a str>>);

impl<'a> Grammar<'a> {
    fn parse(text: &'a str) -> Self {
        let (mut sections, mut name) = (BTreeMap::<_, Vec<_>>::new(), "");
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            match line.strip_prefix("  ") {
                Some("\"\"") => sections.entry(name).or_default().push(""),
                Some(line) => sections.entry(name).or_default().push(line),
                None => name = line.trim_end_matches(':'),
            }
        }
        Self(sections)
    }

    fn expand(&self, text: &str, rng: &mut Rng) -> String {
        let Some((before, rest)) = text.split_once("<<") else {
            return text.replace(" \\n ", "\n");
        };
        let (name, after) = rest.split_once(">>").expect("the end of a name");
        let counted = name.rsplit_once(' ').and_then(|(name, max)| Some((name, max.parse().ok()?)));
        let (name, count) = counted.map_or((name, 1), |(name, max)| (name, rng.between(0, max)));
        let mut unused = self.0[name].clone();
        let mut line = |_| self.expand(unused.remove(rng.below(unused.len())), rng);
        let lines: Vec<_> = (0..count).map(&mut line).collect();
        [self.expand(before, rng), lines.join("\n"), self.expand(after, rng)].concat()
    }
}

/// Whether two responses to `request` are equal, apart from the general differences of the guide.
fn are_alike(
    server: &str,
    (site, request): (&str, &str),
    origin: &str,
    responses: &[String; 2],
) -> bool {
    let [expected, got] = responses.each_ref().map(|response| {
        let response = response.replace(origin, "\"/").replace(r#", charset=\"UTF-8\""#, "");
        match (server, response.split_once('['), response.split_once("] ")) {
            ("caddy", Some((status, _)), Some((_, body))) if status >= "400" => {
                format!("{status}{body}")
            }
            ("caddy", ..) => {
                let (start, query) =
                    response.split_at(response.find('?').unwrap_or(response.len()));
                (start.to_owned() + &query.replace("%2F", "/")).replace("; charset=utf-8", "")
            }
            _ => response,
        }
    });
    // Caddy 2.6 drops the query.
    let is_directory = server == "caddy" && expected.starts_with("308") && got.starts_with("301");
    let statuses = [&expected[..3], &got[..3]];
    let is_too_long_and_wrong = statuses.contains(&"413")
        && statuses[0] != statuses[1]
        && statuses.iter().all(|status| *status >= "400");
    let is_denied_in_other_form = (request.contains("%2F") || request.contains("//"))
        && ["deny", "auth_"].iter().any(|it| site.contains(it))
        && statuses[0] != statuses[1]
        && ["401", "403"].contains(&statuses[1]);
    expected == got || is_directory || is_too_long_and_wrong || is_denied_in_other_form
}

fn compare(server: &'static str, grammar: &Grammar<'_>, seed: u64) {
    let (sites, mut rng) = (Sites::new(server), Rng::new(seed));
    sites.write("-top", &grammar.expand("<<top>>\n# The end.\n", &mut rng));
    let texts: Vec<_> = (0..SITES)
        .map(|n| (n, grammar.expand("<<site>>\n", &mut rng).replace("HOST", &format!("s{n}.test"))))
        .map(|(n, text)| sites.write(&n.to_string(), &text))
        .collect();
    let converted = sites.convert();
    let report = String::from_utf8_lossy(&converted.stderr);
    let errors = || report.lines().filter(|line| line.contains("not converted"));
    let complete = (0..SITES).filter(|n| errors().all(|it| !it.contains(&format!("site{n}.conf"))));
    let owners: Vec<_> = complete.flat_map(|n| [n; REQUESTS_PER_SITE]).collect();
    assert!(owners.len() >= SITES * REQUESTS_PER_SITE / 2, "seed {seed}: {report}");
    let request = |n| format!("s{n}.test {}", grammar.expand("<<request>>", &mut rng));
    let requests: Vec<_> = owners.iter().map(request).collect();
    let responses = sites.responses(&converted, &requests);
    for ((n, request), responses) in owners.into_iter().zip(requests).zip(responses) {
        let origin = format!("\"http://s{n}.test:{}/", sites.address.port());
        let is_alike = are_alike(server, (&texts[n], &request), &origin, &responses);
        assert!(is_alike, "seed {seed}: {request}\n{responses:#?}\n{}", texts[n]);
    }
}

fn compare_seeds(server: &'static str, grammar: &[&str]) {
    let text: String = grammar.iter().map(|name| source(name)).collect();
    let count = std::env::var("CORELANE_SEEDS").map_or(1, |text| text.parse().expect("a number"));
    (seed()..seed() + count).for_each(|seed| compare(server, &Grammar::parse(&text), seed));
}

#[test]
#[ignore = "ci: slow"]
fn random_nginx_sites() {
    compare_seeds("nginx", &["random.conf", "random.requests", "random.slashes"]);
}

#[test]
#[ignore = "ci: slow"]
fn random_caddy_sites() {
    compare_seeds("caddy", &["random.caddy", "random.requests"]);
}
