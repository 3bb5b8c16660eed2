//! Renders results as a self-contained HTML page.
//!
//! The page's script draws the charts from the embedded documents, overlaying them if there are
//! several runs.

use serde_json::Value;

const PAGE: &str = include_str!("page.html");
const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");

/// Returns the HTML page for one or more runs.
pub(crate) fn page(runs: &[Value]) -> String {
    // Inside a script element, only `<` can start a closing tag or a comment.
    let runs = Value::from(runs.to_vec()).to_string().replace('<', "\\u003c");
    // Substitute the data last, so that placeholders inside it are not expanded.
    PAGE.replace("/*STYLE*/", STYLE).replace("/*SCRIPT*/", SCRIPT).replace("/*RUNS*/", &runs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn embedded_data_is_escaped() {
        let page = page(&[json!({"url": "</script><script>alert(1)</script>"})]);
        assert!(!page.contains("alert(1)</script>"));
        assert!(page.contains("\\u003c/script>"));
        for placeholder in ["/*STYLE*/", "/*SCRIPT*/", "/*RUNS*/"] {
            assert!(!page.contains(placeholder), "{placeholder}");
        }
    }

    #[test]
    fn the_page_needs_no_network() {
        let page = page(&[]);
        for reference in ["src=", "href=\"http", "@import", "url(", "fetch("] {
            assert!(!page.contains(reference), "{reference}");
        }
    }
}
