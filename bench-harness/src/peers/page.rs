//! The part of `docs/benchmarks.md` that has the comparisons.
//!
//! Each comparison has a section of its own, which its title names: what was not measured again stays.

use super::BENCHMARKS;

/// What stands around the part of a page that is written here.
const BEGIN: &str = "<!-- written by corelane-bench peers -->\n";
const END: &str = "<!-- end of what corelane-bench peers writes -->\n";
/// The title of the comparison of all command families, which is the last section.
pub(crate) const COMMANDS_TITLE: &str = "Commands, pipelined on one connection";
/// What stands before the title of a section.
const SECTION: &str = "\n### ";

const HEAD: &str = "## Corelane beside other servers
`corelane-bench peers --write docs/benchmarks.md` measures these tables and writes them into this page. With a name, such as
`corelane-bench peers get --write docs/benchmarks.md`, it replaces one table.

The servers take turns on core 0, without logs and without storage. Each is started anew for each run. The load has the last core.
Keys have 16 bytes, and values 64. Proxied responses have 128 unless the title gives a size. Their backend runs on core 0, too:
a null server, or nginx for long bodies and HTTP/2. For long bodies HAProxy has `splice-auto`, and it and nginx have buffers of 64 KiB.

| column | content |
| --- | --- |
| CPU us | CPU time of the server for a request |
| requests/s | responses in a second |
| p50 us, p99 us | latency from the planned send time, if the load has a fixed rate |
| ratio | Corelane's value divided by this server's: the median of neighbouring runs with its 95 % interval. Below 1, Corelane needs less. In its own row, Corelane is compared with itself. |
| system calls | for each request |

A *null server* does the same socket operations as the others and nothing else.
";

/// A page in which a comparison's section is replaced, or added where there was none.
pub(crate) fn put(page: &str, title: &str, section: &str) -> String {
    let (before, old, after) = around(page);
    let old: Vec<&str> = old.split(SECTION).skip(1).collect();
    let mut part = format!("{BEGIN}{HEAD}");
    for known in BENCHMARKS.iter().map(|benchmark| benchmark.title).chain([COMMANDS_TITLE]) {
        let kept = old.iter().find_map(|section| section.strip_prefix(known)?.strip_prefix('\n'));
        if let Some(content) = if known == title { Some(section) } else { kept } {
            part += &format!("{SECTION}{known}\n{}\n", content.trim_end());
        }
    }
    format!("{before}{part}{END}{after}")
}

/// What is before the part, the part, and what is after it.
fn around(page: &str) -> (String, &str, &str) {
    let found = page.split_once(END).and_then(|(rest, after)| {
        let (before, part) = rest.rsplit_once(BEGIN)?;
        Some((before.to_owned(), part, after))
    });
    found.unwrap_or_else(|| match page.trim_end() {
        "" => (String::new(), "", ""),
        text => (format!("{text}\n\n"), "", ""),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TITLES: [&str; 2] = [BENCHMARKS[0].title, BENCHMARKS[1].title];

    #[test]
    fn only_what_was_measured_is_replaced() {
        let page = put("# Title\n\nText.\n", TITLES[1], "two\n") + "\n## More\n### GET\n";
        assert!(page.starts_with("# Title\n\nText.\n\n<!--"), "{page}");
        let both = put(&page, TITLES[0], "one\n\nremark\n");
        let sections =
            format!("\n### {}\none\n\nremark\n\n### {}\ntwo\n{END}", TITLES[0], TITLES[1]);
        assert!(both.contains(&sections), "{both}");
        assert!(both.ends_with("\n## More\n### GET\n"));
        assert_eq!(put(&both, TITLES[1], "three"), both.replace("two", "three"));
    }

    /// Or the next measurement would change more than its figures.
    #[test]
    fn the_page_of_the_docs_is_as_it_would_be_written() {
        let page = include_str!("../../../docs/benchmarks.md");
        let (_, part, _) = around(page);
        for section in part.split(SECTION).skip(1) {
            let (title, content) = section.split_once('\n').unwrap();
            let is_known = BENCHMARKS.iter().any(|benchmark| benchmark.title == title);
            assert!(is_known || title == COMMANDS_TITLE, "{title}");
            assert_eq!(put(page, title, content), page);
        }
    }
}
