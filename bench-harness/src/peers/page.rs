//! Updates the generated part of a page, such as `benches/reports/peers.md` or `commands.md`.
//!
//! Each benchmark has its own section, identified by its title. Sections that were not measured
//! again are kept.

use super::BENCHMARKS;

/// The marker that starts the generated part of the benchmark page.
const BEGIN: &str = "<!-- written by corelane-bench peers -->\n";
const END: &str = "<!-- end of what corelane-bench peers writes -->\n";
/// Title of the last section, which compares all command families.
pub(crate) const COMMANDS_TITLE: &str = "Commands, pipelined on one connection";
/// Prefix of a section title.
const SECTION: &str = "\n### ";

const HEAD: &str =
    "`corelane-bench peers NAME --write FILE` measures one table and replaces it in this page.\n";

/// Returns `page` with the section named `title` replaced or added.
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

/// Splits `page` into the text before the generated part, the part itself, and the text after it.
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
    fn replaces_only_the_measured_section() {
        let page = put("# Title\n\nText.\n", TITLES[1], "two\n") + "\n## More\n### GET\n";
        assert!(page.starts_with("# Title\n\nText.\n\n<!--"), "{page}");
        let both = put(&page, TITLES[0], "one\n\nremark\n");
        let sections =
            format!("\n### {}\none\n\nremark\n\n### {}\ntwo\n{END}", TITLES[0], TITLES[1]);
        assert!(both.contains(&sections), "{both}");
        assert!(both.ends_with("\n## More\n### GET\n"));
        assert_eq!(put(&both, TITLES[1], "three"), both.replace("two", "three"));
    }

    /// Checks that `benches/reports/peers.md` has the layout that the generator writes, so that
    /// regenerating it changes only the numbers.
    #[test]
    fn docs_page_matches_generated_layout() {
        let page = include_str!("../../../benches/reports/peers.md");
        let (_, part, _) = around(page);
        for section in part.split(SECTION).skip(1) {
            let (title, content) = section.split_once('\n').unwrap();
            let is_known = BENCHMARKS.iter().any(|benchmark| benchmark.title == title);
            assert!(is_known || title == COMMANDS_TITLE, "{title}");
            assert_eq!(put(page, title, content), page);
        }
    }
}
