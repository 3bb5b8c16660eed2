//! The usage of quotas in `cluster backup --all` and `restore --all`. The file has one page of
//! buckets in each line.
//!
//! Two nodes keep each bucket of a cluster limit, so a node that is down only causes a warning.

use controlplane::admin::quotas::{QUOTAS, QuotaCursor, QuotaPage, QuotaRequest, QuotaStep};
use controlplane::api::{CallError, Client, Status};

/// A node's admin port, and its status.
pub(super) struct QuotaClient<'a>(pub(super) &'a Client, pub(super) &'a Status);

impl QuotaClient<'_> {
    fn call(&self, node: Option<u64>, step: QuotaStep) -> Result<QuotaPage, CallError> {
        self.0.post_with(self.1.token_file.clone(), QUOTAS, &QuotaRequest { node, step })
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
        for node in other_nodes {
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

    /// Offers each page to each node. Returns the errors of the nodes that should have taken them.
    pub(super) fn import(&self, file: &str) -> Vec<String> {
        let import = |node| {
            let mut pages =
                file.lines().map(|page| self.call(node, QuotaStep::Import(page.into())));
            pages.try_fold(Vec::new(), |_, page| page.map(|page| page.other_nodes))
        };
        let other_nodes = match import(None) {
            Ok(other_nodes) => other_nodes,
            Err(error) => return vec![error.to_string()],
        };
        let down = self.1.nodes.iter().filter(|it| it.silent.is_some());
        let down: Vec<u64> = down.filter_map(|it| it.name.parse().ok()).collect();
        let mut errors = Vec::new();
        for node in other_nodes {
            match import(Some(node)) {
                Ok(_) => {}
                Err(error) if down.contains(&node) => {
                    eprintln!("warning: node {node} has not got its quotas: {error}");
                }
                Err(error) => errors.push(format!("node {node}: {error}")),
            }
        }
        errors
    }
}
