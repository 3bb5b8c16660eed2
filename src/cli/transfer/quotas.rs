//! The usage of quotas in `cluster backup --all` and `restore --all`. The file has one page of
//! buckets in each line.
//!
//! Two nodes keep each bucket of a cluster limit, so nodes that are down are skipped.

use controlplane::admin::quotas::{QUOTAS, QuotaCursor, QuotaPage, QuotaRequest, QuotaStep};
use controlplane::api::{CallError, Client, Status};

/// A node's admin port, and its status.
pub(super) struct QuotaClient<'a>(pub(super) &'a Client, pub(super) &'a Status);

impl QuotaClient<'_> {
    fn call(&self, node: Option<u64>, step: QuotaStep) -> Result<QuotaPage, CallError> {
        self.0.post_with(self.1.token_file.clone(), QUOTAS, &QuotaRequest { node, step })
    }

    fn is_down(&self, node: u64) -> bool {
        self.1.nodes.iter().any(|it| it.silent.is_some() && it.name == node.to_string())
    }

    /// Returns the content of the file; empty if no quota is in use.
    pub(super) fn export(&self) -> Result<String, CallError> {
        let mut file = String::new();
        let other_nodes = match self.export_node(None, &mut file) {
            Err(CallError::NoRoute(_)) => {
                eprintln!("warning: the node runs an older release, so the backup has no quotas");
                Vec::new()
            }
            other_nodes => other_nodes?,
        };
        for node in other_nodes.into_iter().filter(|node| !self.is_down(*node)) {
            if let Err(error) = self.export_node(Some(node), &mut file) {
                eprintln!(
                    "warning: the backup lacks the quotas that only node {node} has: {error}"
                );
            }
        }
        Ok(file)
    }

    /// Appends the pages of one node to `file`, and returns the other members.
    fn export_node(&self, node: Option<u64>, file: &mut String) -> Result<Vec<u64>, CallError> {
        let mut cursor = QuotaCursor::default();
        loop {
            let page = self.call(node, QuotaStep::Export(cursor))?;
            if !page.buckets.is_empty() {
                file.extend([&page.buckets, "\n"]);
            }
            match page.next {
                Some(next) => cursor = next,
                None => return Ok(page.other_nodes),
            }
        }
    }

    /// Offers each page to each running node, and returns the first error of each. A limit without
    /// room must not keep the pages of other limits out.
    pub(super) fn import(&self, file: &str) -> Vec<String> {
        if file.is_empty() {
            return Vec::new();
        }
        let other_nodes = match self.call(None, QuotaStep::Import(String::new())) {
            Ok(page) => page.other_nodes.into_iter().filter(|node| !self.is_down(*node)),
            Err(error) => return vec![error.to_string()],
        };
        let import = |node: Option<u64>| {
            let results = file.lines().map(|page| self.call(node, QuotaStep::Import(page.into())));
            let error = results.filter_map(Result::err).reduce(|first, _| first)?;
            Some(node.map_or(error.to_string(), |node| format!("node {node}: {error}")))
        };
        std::iter::once(None).chain(other_nodes.map(Some)).filter_map(import).collect()
    }
}
