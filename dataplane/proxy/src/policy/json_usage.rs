//! Evaluates the alternatives and sums of `chargeAfter.jsonField` while a body streams.
//!
//! Each field keeps its own last value, so the terms of a sum may come in different events.

#![forbid(unsafe_code)]

use routing::config::limits::JsonSum;

use super::json_field::JsonField;

/// Scans a body for all fields of a list of alternatives. Each method takes the same list.
#[derive(Debug, Default)]
pub(super) struct JsonUsage {
    /// One scanner for each path, in the order of the list.
    fields: Vec<JsonField>,
}

/// The value of one alternative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Total {
    pub(super) tokens: u32,
    /// Whether the body had all terms of the sum.
    pub(super) has_all_terms: bool,
}

impl JsonUsage {
    pub(super) fn new(sums: &[JsonSum], is_event_stream: bool) -> Self {
        let paths = sums.iter().flat_map(|sum| &sum.paths);
        Self { fields: paths.map(|_| JsonField::new(is_event_stream)).collect() }
    }

    /// Scans the next chunk of the body.
    pub(super) fn read(&mut self, sums: &[JsonSum], data: &[u8]) {
        let paths = sums.iter().flat_map(|sum| &sum.paths);
        for (field, path) in self.fields.iter_mut().zip(paths) {
            field.read(path, data);
        }
    }

    /// The largest sum; `None` if the body has none of the fields. Not the first one, since
    /// alternatives can share a field, and one that matches only in part would charge too little.
    pub(super) fn total(&self, sums: &[JsonSum]) -> Option<Total> {
        let mut fields = self.fields.iter();
        let total = |sum: &JsonSum| {
            let terms = fields.by_ref().take(sum.paths.len()).filter_map(JsonField::value);
            let (count, tokens) = terms
                .fold((0, 0_u32), |(count, tokens), term| (count + 1, tokens.saturating_add(term)));

            (count > 0).then_some(Total { tokens, has_all_terms: count == sum.paths.len() })
        };

        sums.iter().filter_map(total).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens(is_event_stream: bool, body: &str) -> Option<u32> {
        total(is_event_stream, body).map(|total| total.tokens)
    }

    fn total(is_event_stream: bool, body: &str) -> Option<Total> {
        let sums = [
            "usage.total_tokens",
            "usage.input_tokens + usage.output_tokens",
            "message.usage.input_tokens + usage.output_tokens",
        ]
        .map(JsonSum::parse);

        let mut usage = JsonUsage::new(&sums, is_event_stream);
        body.as_bytes().chunks(3).for_each(|data| usage.read(&sums, data));
        usage.total(&sums)
    }

    #[test]
    fn the_largest_alternative_counts() {
        assert_eq!(tokens(false, r#"{"usage":{"total_tokens":9}}"#), Some(9));
        assert_eq!(tokens(false, r#"{"usage":{"input_tokens":4,"output_tokens":3}}"#), Some(7));
        assert_eq!(tokens(false, r#"{"usage":null}"#), None);
    }

    #[test]
    fn the_terms_of_a_sum_may_come_in_different_events() {
        let start = r#"data: {"message":{"usage":{"input_tokens":25,"output_tokens":1}}}"#;
        let end = r#"data: {"usage":{"output_tokens":15}}"#;

        let whole = total(true, &format!("{start}\n\n{end}\n\n"));
        assert_eq!(whole, Some(Total { tokens: 40, has_all_terms: true }));

        let cut = total(true, &format!("{start}\n\n"));
        assert_eq!(cut, Some(Total { tokens: 25, has_all_terms: false }));
    }
}
